"""Chunks of bytes as an asynchronous stream."""


async def one_by_one(chunks):
    for chunk in chunks:
        yield chunk

"""A program that sends sets through one ``AsyncClient`` from many tasks, as an application does.

The module ``clients`` runs this file as a script, with the Python interpreter of the dkv build under test. That way it
uses that build's client library, and for the same reason it imports nothing from the testbed. Its arguments are NODES
TASKS KEYS SECONDS, and it prints a JSON object with fields of ``LoadResult``.
"""

import asyncio
import itertools
import json
import sys
import time

from dkv.client import AsyncClient

VALUE = "v" * 16
WARM_S = 0.3
"""The duration of the unmeasured warm-up, in which the client finds the leader and opens its connections."""


async def main(nodes: str, tasks: int, keys: int, duration_s: float) -> dict[str, float]:
    """Run the load and return its counts. A failed set raises, which ends the program."""
    names = itertools.cycle([f"k{number:07d}" for number in range(keys)])

    async def sets(until_s: float) -> int:
        done = 0
        while time.monotonic() < until_s:
            await client.set(next(names), VALUE)
            done += 1
        return done

    async def block(length_s: float) -> int:
        until_s = time.monotonic() + length_s
        return sum(await asyncio.gather(*(sets(until_s) for _ in range(tasks))))

    async with AsyncClient(nodes) as client:
        warming = await block(WARM_S)
        began_s = time.monotonic()
        cpu_before_s = time.process_time()
        completed = await block(duration_s)
        took_s = time.monotonic() - began_s
        cpu_s = time.process_time() - cpu_before_s
    return {"completed": completed, "replies": warming + completed, "duration_s": took_s, "cpu_s": cpu_s}


if __name__ == "__main__":
    print(json.dumps(asyncio.run(main(sys.argv[1], int(sys.argv[2]), int(sys.argv[3]), float(sys.argv[4])))))

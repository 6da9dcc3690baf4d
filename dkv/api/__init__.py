"""The HTTP API.

A request is served in one of two ways:

- The frequent, simple requests, called *hot*, are served by the *lane* (``lane``). It is dkv's own
  small HTTP server, which needs no asyncio task for most of them.
- All other requests are served by aiohttp, which is called the *full path* (``server``, ``connection``).

Both use ``plans`` for parsing, ``guard`` for access control, and ``replies`` and ``envelope`` for responses.
"""

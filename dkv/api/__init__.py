"""The HTTP API.

A request takes one of two paths. The frequent (*hot*) requests stay in the *lane* (``lane``, ``heads``, ``hot``), a
small HTTP server of our own that needs no task for most of them. All others take the *full path* through aiohttp
(``server``, ``connection``). Both paths share ``plans`` for parsing, ``guard`` for access, and ``replies`` and
``envelope`` for answers.
"""

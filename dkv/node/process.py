"""A node as a process: its loop and its log."""

from __future__ import annotations

import asyncio
import gc
import logging
import os
import resource
import socket
from contextlib import suppress
from typing import Any

import uvloop

from dkv.cluster import set_aside
from dkv.config import Config
from dkv.errors import FatalError, StartupError, die
from dkv.net.door import LISTEN_BACKLOG, bind
from dkv.raft.data_directory import check_access
from dkv.runtime import logs

OPEN_FILES = (1 << 20, 10_240)
"""Where the hard limit is more than the system gives: what Linux (``fs.nr_open``) and macOS (``OPEN_MAX``) do give."""


def serve_node(config: Config) -> None:
    """Run a node until it is told to stop. Raises ``StartupError``, perhaps in an exception group."""
    allow_open_files()
    check_access(config.data_dir)
    log = logs.setup(config.id, level=config.log_level)
    raft = _listen_early(config)
    for remark in config.remarks():
        logging.getLogger(__name__).warning(remark)
    try:
        with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
            runner.run(_node(config, raft))
    finally:
        log.stop()


def _listen_early(config: Config) -> socket.socket | None:
    """Where a founder is dialled by those who know it: if it lost its data, and they live, they do so while the rest of
    the program is imported, which is most of a start; so no start has to wait for them. None: not needed, or not
    possible, which the node finds out by itself."""
    places = ("log.db", "journal", "members.json", "join.json", set_aside.PLAN)
    if config.join or not config.raft.port or any(os.path.exists(config.data_dir / name) for name in places):
        return None
    with suppress(StartupError):
        listener = bind(*config.raft)
        listener.listen(LISTEN_BACKLOG)
        return listener
    return None


def allow_open_files() -> None:
    """As many as the system lets this process have: each client is one.

    Shells begin with 1,024 for the sake of programs that wait with ``select``, which knows no more. A node does not,
    and starts no other program that would inherit the limit.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    for limit in (hard, *OPEN_FILES):
        if soft == resource.RLIM_INFINITY or soft >= limit != resource.RLIM_INFINITY:
            return
        with suppress(OSError, ValueError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (limit, limit))
            return


async def _node(config: Config, raft: socket.socket | None) -> None:
    # As it is imported aiohttp makes a TLS context with all of the system's certificates, which takes an eighth of a
    # start; a node believes only the authorities of --tls-ca.
    os.environ.setdefault("SSL_CERT_FILE", os.devnull)
    from dkv.node.node import Node

    gc.freeze()
    gc.enable()
    asyncio.get_running_loop().set_exception_handler(_unhandled)
    node = Node(config, raft)
    while await node.run():
        node = Node(config, before=node)
        gc.unfreeze()  # what the node had until now is garbage
        gc.collect()


def _unhandled(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
    # From a callback of a protocol or task, where nobody else would notice: a broken invariant ends the node there too.
    error = context.get("exception")
    if isinstance(error, FatalError | AssertionError):
        die(error)
    if isinstance(error, ConnectionError) or context.get("message") == "Fatal error on SSL protocol":
        # A peer died under one of our HTTPS requests, which ends with an error of its own.
        logging.getLogger(__name__).info("a connection broke: %s", error)
        return
    logging.getLogger(__name__).error("unhandled: %s", context.get("message", error), exc_info=error)

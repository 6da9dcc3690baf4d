"""Runs a node as a process: sets up its limit on open files, its logging, its signals and its event loop."""

import asyncio
import faulthandler
import gc
import logging
import os
import resource
import socket
import sys
import time
from contextlib import closing, suppress

import uvloop

from dkv.cluster import set_aside
from dkv.config import Config
from dkv.errors import StartupError
from dkv.net.door import LISTEN_BACKLOG, bind
from dkv.node.systemd import ServiceManager
from dkv.node.variables import misspelt
from dkv.raft.storage.data_directory import check_access
from dkv.runtime import linux, logs, reload_signals

OPEN_FILES = (1 << 20, 10_240)
"""Fallback values for the limit on open files, tried if the soft limit cannot be raised to the hard limit.

They are the maximum on Linux (``fs.nr_open``) and on macOS (``OPEN_MAX``).
"""


def serve_node(config: Config) -> None:
    """Run a node until it is told to stop. Raises ``StartupError``, perhaps in an exception group."""
    reload_signals.ignore()
    linux.use_one_heap()
    _trace_aborts()
    allow_open_files()
    check_access(config.data_dir)
    log = logs.setup(config.id, level=config.log_level)
    raft = _listen_early(config)
    for remark in (*misspelt(os.environ), *config.remarks()):
        logging.getLogger(__name__).warning(remark)
    try:
        with (
            closing(ServiceManager(os.environ)) as manager,
            asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner,
        ):
            runner.run(_node(config, raft, manager))
    finally:
        log.stop()


def _trace_aborts() -> None:
    """Have a crash, or the SIGABRT of systemd's watchdog, print each thread's traceback to standard error."""
    if sys.__stderr__ is not None:  # Otherwise its descriptor may become that of a data file.
        faulthandler.enable(sys.__stderr__)


def _listen_early(config: Config) -> socket.socket | None:
    """Start listening at the Raft address early, if this node may be about to create a new cluster.

    The node may in fact have lost its data, while its cluster still runs. In that case the members keep connecting to
    this address, and the module ``founding`` detects the cluster by those connections. This function runs before the
    slow Python imports, so the connections queue up meanwhile, and that check rarely has to wait.

    Returns the socket, or None if it is not needed. It also returns None if the bind fails; the node reports that error
    later.
    """
    places = ("log.db", "journal", "members.json", "join.json", set_aside.PLAN)
    if config.join or not config.raft.port or any(os.path.exists(config.data_dir / name) for name in places):
        return None
    with suppress(StartupError):
        listener = bind(*config.raft)
        listener.listen(LISTEN_BACKLOG)
        return listener
    return None


def allow_open_files() -> None:
    """Raise the limit on open files as far as the system allows, since each client connection needs a descriptor.

    Shells keep the limit at 1,024 because ``select`` cannot handle more descriptors. Raising it is safe here: a node
    does not use ``select``, and starts no other program that would inherit the limit.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    for limit in (hard, *OPEN_FILES):
        if soft == resource.RLIM_INFINITY or soft >= limit != resource.RLIM_INFINITY:
            return
        with suppress(OSError, ValueError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (limit, limit))
            return


async def _node(config: Config, raft: socket.socket | None, manager: ServiceManager) -> None:
    began_at = time.monotonic()
    # Importing aiohttp creates a TLS context with all of the system's certificates, which takes an eighth of a start. A
    # node does not need them, as it trusts only the authorities of --tls-ca.
    authorities = os.environ.get("SSL_CERT_FILE", os.devnull)
    os.environ["SSL_CERT_FILE"] = os.devnull
    from dkv.api.connection import check_aiohttp
    from dkv.node.node import Node

    os.environ["SSL_CERT_FILE"] = authorities
    check_aiohttp()
    gc.freeze()
    gc.enable()
    loop = asyncio.get_running_loop()
    listened_s = 0.0 if raft is None else time.monotonic() - began_at
    node = Node(config, manager, raft, listened_s=listened_s)
    following = loop.create_task(manager.follow(lambda: node.describe()))
    try:
        with reload_signals.handled_by(lambda name: loop.call_soon_threadsafe(lambda: node.reload(name))):
            while await node.run():
                node = Node(config, manager, before=node)
                gc.unfreeze()  # The previous node's frozen state is garbage now.
                gc.collect()
    finally:
        manager.stopping()
        following.cancel()

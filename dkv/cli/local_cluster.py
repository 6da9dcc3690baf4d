"""Finds the local test cluster that ``dkv-harness up`` has started, for a command that was given no ``--nodes``.

It only reads the files in the harness's run directory, so the harness need not be importable. If anything in them is
unexpected, no cluster is found.

A run directory is used only while its cluster is running, and only if no other user can have written to it. Otherwise a
folder that was left in ``/tmp``, or came with a checkout, could send the user's token and values to any address.
"""

import os
import stat
from dataclasses import dataclass
from pathlib import Path
from typing import Any
lazy import fcntl
lazy import tempfile

import msgspec

from dkv.client.kernel.nodes import parse_address
from dkv.client.settings import DEFAULT_NODES
from dkv.errors import Unreachable
lazy from dkv.runtime import linux

ROSTER_BYTES_MAX = 1024 * 1024
"""The size limit for the file in which the test harness lists its nodes.

Even with the maximum of 99 nodes, the file is under a tenth of this size.
"""

_UNEXPECTED = (OSError, RuntimeError, ValueError, LookupError, TypeError, AttributeError)
"""The errors that a missing, unreadable or damaged run directory can cause."""


@dataclass(frozen=True, slots=True)
class LocalCluster:
    """A running cluster of the testbed: its nodes' addresses, and the files of the credentials that they demand."""

    addresses: tuple[str, ...]
    token_file: str | None
    tls_ca: str | None


def find_local_cluster() -> LocalCluster | None:
    """Return the dkv cluster that runs in ``DKV_RUN_DIR``, or else in ``.dkv``, if that is the user's own."""
    try:
        run_dir = _run_dir()
        lock = run_dir / "lock"
        if not (all(map(_is_own, (run_dir, run_dir / "cluster.json", lock))) and _is_held(lock)):
            return None
        roster = _read_roster(run_dir)
        if roster.get("system", "dkv") != "dkv":
            return None
        return LocalCluster(
            tuple(parse_address(node["rest"]) for node in roster["nodes"]),
            token_file=str(run_dir / "cluster.secrets" / "root.token") if roster.get("tokens") else None,
            tls_ca=str(run_dir / "cluster.secrets" / "ca.pem") if roster.get("tls") else None,
        )
    except _UNEXPECTED:
        return None


def refuse_other_testbed() -> None:
    """Raise ``Unreachable`` if the run directory has a cluster, and another testbed cluster has the default address.

    A node that was started by hand at the default address is no reason to refuse.
    """
    try:
        run_dir = _run_dir()
        has_default_address = _read_roster(run_dir)["offset"] == 0 and _is_held(run_dir / "lock")
        is_foreign = not has_default_address and _is_claimed_by_testbed(DEFAULT_NODES)
    except _UNEXPECTED:
        return
    if is_foreign:
        raise Unreachable(
            f"No dkv cluster of yours is running in {run_dir}, and {DEFAULT_NODES} belongs to another testbed cluster. "
            "Nothing was sent. Start this folder's cluster with `dkv-harness up`, or choose one with --nodes."
        )


def _run_dir() -> Path:
    return Path(os.environ.get("DKV_RUN_DIR") or ".dkv").resolve()


def _read_roster(run_dir: Path) -> Any:
    """Parse the list of nodes. The file may be another user's, so a named pipe in its place must not block."""
    with open(run_dir / "cluster.json", "rb", opener=lambda path, flags: os.open(path, flags | os.O_NONBLOCK)) as file:
        return msgspec.json.decode(file.read(ROSTER_BYTES_MAX))


def _is_claimed_by_testbed(address: str) -> bool:
    """Whether a running testbed cluster has a node at this address, even one that is down at the moment.

    The testbed's module ``ports`` claims each node's port with an abstract socket, or outside Linux with a locked file.
    """
    port = address.rpartition(":")[2]
    lock = Path(tempfile.gettempdir(), f"dkv-harness-ports-{os.getuid()}", f"node-{port}")
    return linux.has_abstract_socket(f"dkv-harness/ports/node/{port}") or _is_held(lock)


def _is_own(path: Path) -> bool:
    """Whether the current user owns the path, and it is not world-writable. Group write access (umask 002) is
    allowed.
    """
    found = path.stat()
    return os.name == "posix" and found.st_uid == os.geteuid() and not found.st_mode & stat.S_IWOTH


def _is_held(lock: Path) -> bool:
    """Whether some process holds a lock on this file. The test harness holds it for as long as its cluster runs."""
    try:
        descriptor = os.open(lock, os.O_RDONLY | os.O_NONBLOCK)
    except FileNotFoundError:
        return False
    try:
        fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    finally:
        os.close(descriptor)
    return False

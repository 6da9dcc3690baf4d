"""Finds the local test cluster that ``dkv-harness up`` has started, for a command that was given no ``--nodes``.

It only reads the files in the harness's run directory, so the harness need not be importable. If anything in them is
unexpected, no cluster is found.

A run directory is used only while its cluster is running, and only if no other user can have written to it. Otherwise a
folder that was left in ``/tmp``, or came with a checkout, could send the user's token and values to any address.
"""

from __future__ import annotations

import os
import stat
from dataclasses import dataclass
from pathlib import Path

import msgspec

from dkv.client.kernel.nodes import parse_address

ROSTER_BYTES_MAX = 1024 * 1024
"""The size limit for the file in which the test harness lists its nodes.

Even with the maximum of 99 nodes, the file is under a tenth of this size.
"""


@dataclass(frozen=True, slots=True)
class LocalCluster:
    """A running cluster of the testbed: its nodes' addresses, and the files of the credentials that they demand."""

    run_dir: Path
    addresses: tuple[str, ...]
    token_file: str | None
    tls_ca: str | None
    has_default_ports: bool
    """Whether the cluster was started without a port offset, so that its first node, n1, has the default address.

    That does not guarantee that a node answers there, because n1 may have left the cluster since.
    """

    @property
    def export(self) -> str:
        """The shell ``export`` command that lets ``dkv`` reach this cluster from any folder."""
        import shlex  # Imported late, so that commands start faster.

        values = {"DKV_NODES": ",".join(self.addresses), "DKV_TLS_CA": self.tls_ca, "DKV_TOKEN_FILE": self.token_file}
        return " ".join(["export", *(f"{name}={shlex.quote(value)}" for name, value in values.items() if value)])


def find_local_cluster() -> LocalCluster | None:
    """Return the dkv cluster that runs in ``DKV_RUN_DIR``, or else in ``.dkv``, if that is the user's own."""
    try:
        run_dir = Path(os.environ.get("DKV_RUN_DIR") or ".dkv").resolve()
        roster_file = run_dir / "cluster.json"
        lock = run_dir / "lock"
        if not (all(map(_is_own, (run_dir, roster_file, lock))) and _is_held(lock)):
            return None
        with roster_file.open("rb") as file:
            roster = msgspec.json.decode(file.read(ROSTER_BYTES_MAX))
        if roster.get("system", "dkv") != "dkv":
            return None
        return LocalCluster(
            run_dir,
            tuple(parse_address(node["rest"]) for node in roster["nodes"]),
            token_file=str(run_dir / "cluster.secrets" / "root.token") if roster.get("tokens") else None,
            tls_ca=str(run_dir / "cluster.secrets" / "ca.pem") if roster.get("tls") else None,
            has_default_ports=roster["offset"] == 0,
        )
    except OSError, RuntimeError, ValueError, LookupError, TypeError, AttributeError:
        return None


def _is_own(path: Path) -> bool:
    """Whether the current user owns the path, and it is not world-writable. Group write access (umask 002) is
    allowed.
    """
    found = path.stat()
    return os.name == "posix" and found.st_uid == os.geteuid() and not found.st_mode & stat.S_IWOTH


def _is_held(lock: Path) -> bool:
    """Whether some process holds a lock on this file. The test harness holds it for as long as its cluster runs."""
    import fcntl  # Imported late: Windows has none, and no testbed either.

    descriptor = os.open(lock, os.O_RDONLY | os.O_NONBLOCK)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    finally:
        os.close(descriptor)
    return False

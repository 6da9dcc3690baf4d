"""A ``Mount`` is the testbed's handle on one node's FUSE disk: it starts the disk's process, and sends it faults.

The function ``obstacle`` returns the reason why FUSE disks do not work on this machine. All calls in this module block.
"""

import functools
import json
import math
import shutil
import socket
import subprocess
import tempfile
import threading
from collections.abc import Mapping
from dataclasses import asdict
from pathlib import Path
from typing import Any

from dkv_harness.cluster.processes.process import module_command
from dkv_harness.errors import Refused
from dkv_harness.faults.disk.operations import Faults, Loss
from dkv_harness.runtime import linux
from dkv_harness.runtime.awake_clock import is_heard

ANSWER_S = 30.0
"""The timeout for the FUSE server process to start, or to roll back a full undo log, on a busy machine."""
REPLY_BYTES_MAX = 1 << 16
LOG = "disk.log"
"""The log of the disk's process, beside the data directory. It stays empty unless that process fails."""


class Mount:
    """Mounts a disk over the directory ``data``. Only programs started with the command prefix ``entry`` see it.

    A request to the disk's process that fails raises Refused.
    """

    def __init__(self, data: Path) -> None:
        if not linux.has_networks():
            raise Refused("they need Linux")
        if (nsenter := shutil.which("nsenter")) is None:
            raise Refused("nsenter is not installed (Debian: util-linux)")
        data.mkdir(mode=0o700, parents=True, exist_ok=True)
        self._log = data.with_name(LOG)
        self._lock = threading.Lock()
        self.faults: Mapping[str, Any] = {}
        self._socket, theirs = socket.socketpair()
        command = [*module_command("dkv_harness.faults.disk.server"), str(data)]
        with theirs, self._log.open("wb") as log:
            self._process = subprocess.Popen(
                command, stdin=theirs.fileno(), stdout=log, stderr=log, start_new_session=True
            )
        self.entry = (nsenter, *self._exchange(b"")["entry_flags"], "--")
        """The prefix for a command line that is to run with the disk mounted."""

    @property
    def failure(self) -> str:
        """The reason why the disk's process has ended, or "" while it runs."""
        if self._process.poll() is None:
            return ""
        return (self._log.read_text(errors="replace").strip().splitlines() or ["its process has ended"])[-1]

    def set_faults(self, faults: Mapping[str, Any]) -> None:
        """Replace the disk's faults with ``faults``, and restore its power if it was cut.

        ``faults`` has the format of a request to dkv's fault injection port. The keys "volatile" and "torn" are
        ignored: this disk always tracks unflushed writes, and ``cut_power`` decides whether writes are torn.
        """
        known = Faults(**{key: faults[key] for key in faults.keys() - {"volatile", "torn"}})
        self._ask("set_faults", faults=asdict(known))
        self.faults = faults

    def effects(self) -> int:
        """Return how many operations the present faults have failed or delayed."""
        return int(self._ask("effects")["effects"])

    def flush_all(self) -> None:
        self._ask("flush_all")

    def cut_power(self, seed: int | None = None, writeback_s: float = math.inf) -> Loss:
        """Kill the processes that run on the disk, then undo their unflushed changes (see ``Disk.cut_power``).

        With a ``seed``, writes are torn: a random first part of the unflushed changes survives.
        """
        return Loss(**self._ask("cut_power", seed=seed, writeback_s=writeback_s))

    def close(self) -> None:
        """End the disk's process, and any process that still runs on the disk. No unflushed change is undone."""
        self._socket.close()
        try:
            self._process.wait(ANSWER_S)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()

    def _ask(self, verb: str, **arguments: Any) -> dict[str, Any]:
        return self._exchange(json.dumps({"verb": verb, **arguments}).encode() + b"\n")

    def _exchange(self, request: bytes) -> dict[str, Any]:
        with self._lock:
            try:
                self._socket.sendall(request)
                reply = self._socket.recv(REPLY_BYTES_MAX) if is_heard(self._socket, ANSWER_S) else b""
            except OSError:
                reply = b""
            if not reply:
                self.close()  # A late reply would be taken for that of the next request.
                raise Refused(self.failure)
            return dict(json.loads(reply))


@functools.cache
def obstacle() -> str | None:
    """Test whether power losses can be simulated with FUSE on this machine. The test takes 0.3 s.

    Return None if they can, and otherwise a message that says what is missing.
    """
    with tempfile.TemporaryDirectory(prefix="dkv-disk-") as directory:
        file = Path(directory, "data", "unflushed")
        try:
            mount = Mount(file.parent)
            try:
                command = [*mount.entry, "sh", "-c", 'echo x > "$0"', str(file)]
                done = subprocess.run(command, capture_output=True, text=True, timeout=ANSWER_S, check=False)
                if done.returncode != 0:
                    return f"no program can write to a FUSE file system: {done.stderr.strip()}"
                return None if mount.cut_power().writes and not file.exists() else "a power loss had no effect"
            finally:
                mount.close()
        except (Refused, subprocess.TimeoutExpired) as error:
            return str(error)


def require() -> None:
    """Raise Refused unless FUSE disks work on this machine."""
    if (reason := obstacle()) is not None:
        raise Refused(f"FUSE disk faults are not available here, so nothing was started: {reason}")

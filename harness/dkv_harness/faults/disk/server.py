"""The FUSE server process of one node's disk: ``python -m dkv_harness.faults.disk.server DATA_DIRECTORY``.

It mounts a ``Disk`` over the directory, in its own mount namespace, and keeps running when the node restarts. Its
standard input is a socket to the testbed, with one JSON line for each request and each reply. That socket closes when
the testbed exits, for whatever reason. This process then kills the node and exits.
"""

import json
import os
import random
import resource
import shutil
import socket
import sys
import threading
import traceback
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path
from typing import Any, NoReturn

from dkv_harness.faults.disk.fuse import Session
from dkv_harness.faults.disk.namespace import MountNamespace
from dkv_harness.faults.disk.operations import Disk, Faults, file_of

DEVICE = "/dev/fuse"
REMOVED = "data.removed"
"""The name of the folder that keeps deleted files for as long as a simulated power loss could restore them.

It is next to the data directory.
"""
FLUSHES_MAX = 64
"""The maximum number of flushes whose injected delay can run at the same time.

Further flushes wait in a queue, and the node's threads that requested them stay blocked.
"""
NAMESPACE_ADVICE = (
    "as root it works in most places; on Ubuntu also after "
    "`sudo sysctl -w kernel.apparmor_restrict_unprivileged_userns=0`"
)


class Server:
    """Mounts a simulated disk over ``data``, and answers the kernel's FUSE requests and the testbed's commands.

    Raises OSError if it cannot mount.
    """

    def __init__(self, data: Path, namespace: MountNamespace, device: int) -> None:
        self._aside = data.with_name(REMOVED)
        self._namespace = namespace
        self._entry_flags = namespace.entry_flags()
        self._data = data
        self._aside.mkdir(exist_ok=True)
        root = os.open(data, os.O_RDONLY | os.O_DIRECTORY)  # Opened before the mount, so it leads to the real folder.
        self._disk = Disk(file_of(root), str(self._aside))
        self._session = Session(device, self._disk, root, self._flush_later)
        self._flushes = ThreadPoolExecutor(FLUSHES_MAX)
        namespace.mount_fuse(device, data)

    def run(self) -> NoReturn:
        threading.Thread(target=self._end_after, args=(self._obey,), daemon=True).start()
        self._end_after(self._session.serve)

    def _flush_later(self, flush: Callable[[], None]) -> None:
        self._flushes.submit(flush).add_done_callback(self._end_at_error)

    def _end_at_error(self, flush: Future[None]) -> None:
        if flush.exception() is not None:
            self._end_after(flush.result)

    def _end_after(self, work: Callable[[], None]) -> NoReturn:
        """Run ``work``, then kill the node and exit this process.

        If ``work`` fails because of a bug, the testbed sees that the disk's process is gone, and so does not blame the
        node.
        """
        try:
            work()
        finally:
            if sys.exception() is not None:
                traceback.print_exc()
            self._namespace.kill_others()
            shutil.rmtree(self._aside, ignore_errors=True)
            os._exit(0)

    def _obey(self) -> None:
        # Until the first stat, the kernel assumes that root owns the mount point, and a user namespace does not map
        # root.
        self._data.stat()
        with suppress(ConnectionError), socket.socket(fileno=os.dup(0)) as testbed:
            testbed.sendall(json.dumps({"entry_flags": self._entry_flags}).encode() + b"\n")
            for line in testbed.makefile("rb"):
                testbed.sendall(json.dumps(self._answer(json.loads(line))).encode() + b"\n")

    def _answer(self, request: dict[str, Any]) -> dict[str, Any]:
        match request["verb"]:
            case "set_faults":
                self._disk.set_faults(Faults(**request["faults"]))
            case "flush_all":
                self._disk.flush_all()
            case "cut_power":
                self._namespace.kill_others()
                tearing = None if request["seed"] is None else random.Random(request["seed"])
                return asdict(self._disk.cut_power(tearing, request["writeback_s"]))
        return {"effects": self._disk.effects}


def main() -> None:
    """Serve the directory given as argument. If it cannot be mounted, the last line of output says what is missing."""
    data = Path(sys.argv[1])
    try:
        namespace = MountNamespace()
    except OSError as error:
        sys.exit(f"a mount namespace cannot be made: {error.strerror} ({NAMESPACE_ADVICE})")
    try:
        device = os.open(DEVICE, os.O_RDWR)
    except OSError as error:
        sys.exit(
            f"{DEVICE} cannot be opened: {error.strerror} (`sudo modprobe fuse` makes it, and this user must be "
            f"allowed to read and write it; a container needs `--device {DEVICE}`)"
        )
    os.umask(0)  # The kernel has already applied the node's umask.
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    try:
        server = Server(data, namespace, device)
    except OSError as error:
        sys.exit(f"a FUSE file system cannot be mounted: {error.strerror} ({NAMESPACE_ADVICE})")
    server.run()


if __name__ == "__main__":
    main()

"""The process that serves one node's disk: ``python -m dkv_harness.disk.server DATA_DIRECTORY``.

It mounts a ``Disk`` over the directory, in a mount namespace of its own, and outlives the node's restarts. Its standard
input is a socket to the testbed, with one JSON line for each request and each reply. When that closes, however the
testbed has ended, it kills the node and ends. This is the only module that imports the FUSE binding.
"""

from __future__ import annotations

import json
import logging
import os
import random
import resource
import shutil
import socket
import sys
import threading
import traceback
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path
from typing import Any, NoReturn

from dkv.runtime import linux
from dkv_harness.disk.namespace import MountNamespace
from dkv_harness.disk.operations import Disk, Faults
from dkv_harness.errors import how_to_install

DEVICE = "/dev/fuse"
REMOVED = "data.removed"
"""The folder beside the data directory for what the node has removed and a power loss would bring back."""
OPTIONS = {"fsname": "dkv-harness", "allow_other": True, "entry_timeout": 0, "attr_timeout": 0}
"""A node may change its user. The kernel caches no names and sizes, because a power loss changes them unseen."""
NAMESPACE_ADVICE = (
    "as root it works in most places; on Ubuntu also after "
    "`sudo sysctl -w kernel.apparmor_restrict_unprivileged_userns=0`"
)


class Server(Disk):
    """A disk that obeys the testbed once it is mounted."""

    def __init__(self, data: Path, namespace: MountNamespace, fuse: Any) -> None:
        self._aside, self._namespace, self._entry_flags = data.with_name(REMOVED), namespace, namespace.entry_flags()
        self._data = data
        self._aside.mkdir(exist_ok=True)
        # A descriptor from before the mount still leads to the real folder.
        root = linux.path_of_descriptor(os.open(data, os.O_RDONLY | os.O_DIRECTORY))
        super().__init__(str(root), str(self._aside), lambda: fuse.fuse_get_context()[:2])

    def init(self, _: str) -> None:
        """libfuse calls this when the kernel has taken the mount."""
        threading.Thread(target=self._obey, daemon=True).start()

    def _obey(self) -> NoReturn:
        try:
            self._data.stat()  # Until then the kernel takes the folder for root's, whom a user namespace does not know.
            with suppress(ConnectionError), socket.socket(fileno=os.dup(0)) as testbed:
                testbed.sendall(json.dumps({"entry_flags": self._entry_flags}).encode() + b"\n")
                for line in testbed.makefile("rb"):
                    testbed.sendall(json.dumps(self._answer(json.loads(line))).encode() + b"\n")
        finally:
            if sys.exception() is not None:
                traceback.print_exc()
            self._namespace.kill_others()
            shutil.rmtree(self._aside, ignore_errors=True)
            os._exit(0)

    def _answer(self, request: dict[str, Any]) -> dict[str, Any]:
        match request["verb"]:
            case "set_faults":
                self.set_faults(Faults(**request["faults"]))
            case "flush_all":
                self.flush_all()
            case "cut_power":
                self._namespace.kill_others()
                return asdict(self.cut_power(None if request["seed"] is None else random.Random(request["seed"])))
        return {"effects": self.effects}


class _EndAtError(logging.StreamHandler):  # type: ignore[type-arg]
    """The binding logs a bug in an operation and tells the node EINVAL, for which the node would then be blamed."""

    def emit(self, record: logging.LogRecord) -> None:
        super().emit(record)
        if record.levelno >= logging.ERROR:
            os._exit(1)


def _binding() -> Any:
    os.environ.setdefault("FUSE_LIBRARY_NAME", "fuse3")
    try:
        import mfusepy
    except ImportError:
        sys.exit(f"the Python package mfusepy is not installed ({how_to_install('faults')})")
    except OSError:
        sys.exit("libfuse 3 is not installed (Debian: fuse3)")
    return mfusepy


def main() -> None:
    """If it cannot mount, its last line says what the machine lacks."""
    data = Path(sys.argv[1])
    try:
        namespace = MountNamespace()
    except OSError as error:
        sys.exit(f"a mount namespace cannot be made: {error.strerror} ({NAMESPACE_ADVICE})")
    fuse = _binding()
    try:
        os.close(os.open(DEVICE, os.O_RDWR))
    except OSError as error:
        sys.exit(
            f"{DEVICE} cannot be opened: {error.strerror} (`sudo modprobe fuse` makes it, and this user must be "
            f"allowed to read and write it; a container needs `--device {DEVICE}`)"
        )
    os.umask(0)  # The kernel has applied the node's own.
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    logging.basicConfig(handlers=[_EndAtError()])
    try:
        fuse.FUSE(Server(data, namespace, fuse), str(data), foreground=True, **OPTIONS)
    except RuntimeError:
        sys.exit(f"a FUSE file system cannot be mounted ({NAMESPACE_ADVICE})")


if __name__ == "__main__":
    main()

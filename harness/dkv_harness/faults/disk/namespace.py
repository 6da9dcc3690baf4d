"""``MountNamespace`` is a private mount namespace, in which one node runs with its simulated (FUSE) disk.

Mounts in the namespace are invisible from outside. The namespace disappears when its last process exits, so no mount
can be left behind.
"""

import ctypes
import os
import signal
from contextlib import suppress
from pathlib import Path

_CLONE_NEWNS = 0x00020000
_CLONE_NEWUSER = 0x10000000
_MS_NOSUID = 1 << 1
_MS_NODEV = 1 << 2
_MS_REC = 1 << 14
_MS_PRIVATE = 1 << 18
ROUNDS_MAX = 100
"""The maximum number of times that ``kill_others`` scans for processes to kill.

One scan is not enough, because a process may fork before it is killed.
"""


class MountNamespace:
    """Moves this process, which must have one thread, into a new mount namespace. Raises OSError if not allowed.

    If the process has no right to mount, it also enters a new user namespace, in which it keeps its user and group ids.
    """

    def __init__(self) -> None:
        self._has_own_users = False
        try:
            _call("unshare", _CLONE_NEWNS)
        except PermissionError:
            user = os.geteuid()
            group = os.getegid()
            _call("unshare", _CLONE_NEWNS | _CLONE_NEWUSER)
            self._has_own_users = True
            for name, text in (
                ("setgroups", "deny"),
                ("uid_map", f"{user} {user} 1"),
                ("gid_map", f"{group} {group} 1"),
            ):
                _process("self", name).write_text(text)
        _call("mount", b"none", b"/", None, ctypes.c_ulong(_MS_REC | _MS_PRIVATE), None)
        self._name = os.readlink(_process("self", "ns/mnt"))

    def mount_fuse(self, device: int, folder: Path) -> None:
        """Mount the FUSE file system that is served at the descriptor ``device``, for all users. Raises OSError."""
        options = f"fd={device},rootmode=40000,user_id={os.geteuid()},group_id={os.getegid()},allow_other"
        flags = ctypes.c_ulong(_MS_NOSUID | _MS_NODEV)
        _call("mount", b"dkv-harness", os.fsencode(folder), b"fuse", flags, options.encode())

    def entry_flags(self) -> list[str]:
        """Return the flags with which ``nsenter`` runs a program in this namespace, in the current directory."""
        own = _process(os.getpid())
        users = [f"--user={own}/ns/user", "--preserve-credentials"] if self._has_own_users else []
        return [*users, f"--mount={own}/ns/mnt", f"--wd={own}/root{os.getcwd()}"]

    def kill_others(self) -> None:
        """Send SIGKILL to every other process in the namespace, even those that have left the node's process group."""
        seen = {os.getpid()}
        for _ in range(ROUNDS_MAX):
            pids = {int(path.name) for path in _process().iterdir() if path.name.isdecimal()} - seen
            if not (inside := set(filter(self._holds, pids))):
                return
            seen |= inside
            for pid in inside:
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)

    def _holds(self, pid: int) -> bool:
        try:
            return os.readlink(_process(pid, "ns/mnt")) == self._name
        except OSError:  # The process has ended, or is another user's.
            return False


def _process(*parts: object) -> Path:
    return Path("/proc/", *map(str, parts))


def _call(name: str, *arguments: object) -> None:
    if getattr(ctypes.CDLL(None, use_errno=True), name)(*arguments) < 0:
        raise OSError(ctypes.get_errno(), f"{name}: {os.strerror(ctypes.get_errno())}")

"""Limits each node to a share of one core with Linux control groups (cgroups v1 or v2), for ``sharding``.

When nodes share cores freely, the rate reflects only their total CPU cost. With an equal quota each, the busiest node
sets the rate, as it does when every node has its own machine.

Invariant: this module writes only to the cgroups that it creates.
"""

from __future__ import annotations

import os
import tempfile
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path, PurePosixPath

from dkv_harness.errors import Refused

PERIOD_US = 10_000
"""The scheduling period. It is short, so that a node that has used up its quota stalls only for milliseconds."""
QUOTA_US = 1_600
"""A node's CPU time per period. On two cores, nine such nodes leave room for a light load generator."""
SHARE = QUOTA_US / PERIOD_US
MOUNTS = Path("/proc/self/mountinfo")
MEMBERSHIPS = Path("/proc/self/cgroup")


class NoControlGroups(Refused):
    """This machine, or this user, cannot limit processor time."""


@dataclass(frozen=True, slots=True)
class Parent:
    """A cgroup under which ours might be created, and its cgroup version."""

    path: Path
    version: int


def parents(mounts: str, memberships: str) -> list[Parent]:
    """Return the cgroups to try as parents, the best first, given this process's ``mountinfo`` and ``cgroup`` files.

    In version 2 a cgroup that contains processes cannot have children with limits, so our own cgroup's ancestors are
    tried too. The files are described in proc(5). Pure.
    """
    rows = (line.split(":", 2) for line in memberships.splitlines())
    own = {controller: PurePosixPath(path) for _, names, path in rows for controller in names.split(",")}
    found = []
    for line in mounts.splitlines():
        mount, _, file_system = line.partition(" - ")
        root, point = mount.split()[3:5]
        kind, *_, options = file_system.split()
        version = 2 if kind == "cgroup2" else 1 if kind == "cgroup" and "cpu" in options.split(",") else 0
        ours = own.get("" if version == 2 else "cpu")
        if version and ours is not None and ours.is_relative_to(root):
            below = ours.relative_to(root)
            found += [Parent(Path(point, path), version) for path in (below, *(below.parents if version == 2 else ()))]
    return sorted(found, key=lambda parent: parent.version)


def settings(version: int, quota_us: int | None) -> dict[str, str]:
    """Return the files that set a CPU quota and their contents, in the order of writing. None lifts the quota."""
    if version == 2:
        return {"cpu.max": f"{quota_us or 'max'} {PERIOD_US}"}
    return {"cpu.cfs_period_us": str(PERIOD_US), "cpu.cfs_quota_us": str(quota_us or -1)}


class ControlGroups:
    """Creates one cgroup per process. Call ``close`` after the processes have ended, to remove the cgroups.

    The constructor and ``limited`` raise NoControlGroups.
    """

    def __init__(self) -> None:
        self._groups: dict[int, Path] = {}
        self._made: list[Path] = []
        self._parent = self._find_parent()

    @contextmanager
    def limited(self, pids: Iterable[int]) -> Iterator[None]:
        """Limit each process, with all its threads, to SHARE of a core during the ``with`` block."""
        with ExitStack() as lifting:
            for pid in pids:
                with _refusing():
                    if pid not in self._groups:
                        self._groups[pid] = self._make(self._parent)
                        _write(self._groups[pid], {"cgroup.procs": str(pid)})
                lifting.callback(self._limit, pid, None)
                self._limit(pid, QUOTA_US)
            yield

    def close(self) -> None:
        while self._made:
            with suppress(OSError):  # A cgroup that still has a process stays, without a limit.
                self._made.pop().rmdir()

    def _limit(self, pid: int, quota_us: int | None) -> None:
        with _refusing():
            _write(self._groups[pid], settings(self._parent.version, quota_us))

    def _make(self, parent: Parent) -> Path:
        self._made.append(Path(tempfile.mkdtemp(prefix=f"dkv-bench-{os.getpid()}-", dir=parent.path)))
        return self._made[-1]

    def _find_parent(self) -> Parent:
        """Return the first of ``parents`` in which a cgroup can be created and limited."""
        with _refusing():
            places = parents(MOUNTS.read_text(), MEMBERSHIPS.read_text())
        why = "no controller for processor time is mounted"
        for parent in places:
            try:
                _write(self._make(parent), settings(parent.version, QUOTA_US))
                return parent
            except OSError as error:
                why = f"{parent.path}: {error.strerror}"
            finally:
                self.close()
        raise _refusal(why)


def _write(group: Path, texts: dict[str, str]) -> None:
    for name, text in texts.items():
        with (group / name).open("r+") as file:  # "r+" does not create a file that the kernel does not offer.
            file.write(text)


@contextmanager
def _refusing() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise _refusal(f"{error.filename or 'the kernel'}: {error.strerror}") from error


def _refusal(why: str) -> NoControlGroups:
    return NoControlGroups(
        f"no control group can limit a node's processor time here ({why}). Run as root, or where the controller cpu is "
        "delegated to you"
    )

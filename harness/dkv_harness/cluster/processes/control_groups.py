"""Limits processes to a share of one core with Linux control groups (cgroups v1 or v2), and reads such limits.

When nodes share cores freely, the throughput reflects only their total CPU cost. With an equal quota each, the busiest
node sets the throughput, as it does when every node has its own machine.

Invariant: this module writes only to the cgroups that it creates, and they are removed however their creator ends.
"""

from __future__ import annotations

import errno
import os
import secrets
import subprocess
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path, PurePosixPath

from dkv_harness.errors import Refused

PERIOD_US = 10_000
"""The scheduling period. It is short, so that a node that has used up its quota stalls only for milliseconds."""
QUOTA_US_MIN = 1_000
"""The kernel's smallest quota. A share below 0.1 therefore gets a longer period."""
SHARE = 0.16
"""A node's share of a core in ``bench``. On two cores, nine such nodes leave room for a light load generator."""
PROCESSES = Path("/proc")
MOUNTS = Path("/proc/self/mountinfo")
MEMBERSHIPS = Path("/proc/self/cgroup")

_REMOVE_AT_END_OF_INPUT = """
read -r _
for _ in $(seq 200); do
    set -- "$PREFIX"*
    [ -d "$1" ] || exit 0
    rmdir "$@" || sleep 0.05
done
"""
"""A shell script that removes the cgroups whose paths begin with $PREFIX. The kernel refuses while a cgroup has
processes, so it retries for 10 s. Only the cgroups' creator holds its input open, so a ``kill -9`` also ends the input.
"""


class NoControlGroups(Refused):
    """This machine, or this user, cannot limit CPU time."""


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


def settings(version: int, share: float | None) -> dict[str, str]:
    """Return the files that set a CPU quota and their contents, in the order of writing. None lifts the quota."""
    if share is None:
        return {"cpu.max": "max"} if version == 2 else {"cpu.cfs_quota_us": "-1"}
    quota_us = max(QUOTA_US_MIN, round(share * PERIOD_US))
    period_us = round(quota_us / share)
    if version == 2:
        return {"cpu.max": f"{quota_us} {period_us}"}
    return {"cpu.cfs_period_us": str(period_us), "cpu.cfs_quota_us": str(quota_us)}


@dataclass(frozen=True, slots=True)
class CpuQuota:
    """A cgroup's CPU quota as a ``share`` of one core, and its cumulative throttled time.

    The kernel adds up the throttled time of all cores, so ``throttled_s`` can grow faster than the clock.
    """

    share: float
    throttled_s: float


def quota_of(pid: int) -> CpuQuota | None:
    """Return the quota of the process's own cgroup, or None if it has none or cannot be read."""
    with suppress(OSError, ValueError, KeyError):
        memberships = (PROCESSES / str(pid) / "cgroup").read_text()
        if groups := parents(MOUNTS.read_text(), memberships):
            return _read_quota(groups[0].path, groups[0].version)
    return None


def _read_quota(group: Path, version: int) -> CpuQuota | None:
    counters = dict(line.split() for line in (group / "cpu.stat").read_text().splitlines())
    if version == 2:
        quota_us, period_us = (group / "cpu.max").read_text().split()
        throttled_s = int(counters["throttled_usec"]) / 1e6
    else:
        quota_us = (group / "cpu.cfs_quota_us").read_text().strip()
        period_us = (group / "cpu.cfs_period_us").read_text()
        throttled_s = int(counters["throttled_time"]) / 1e9
    if quota_us in ("max", "-1"):
        return None
    return CpuQuota(int(quota_us) / int(period_us), throttled_s)


class ControlGroups:
    """Named cgroups, each with ``share`` of a core. Call ``close`` after their processes have ended.

    The constructor and every method but ``close`` raise NoControlGroups.
    """

    def __init__(self, share: float = SHARE) -> None:
        self._share = share
        self._parent = find_parent(share)
        self._prefix = f"{_new_path(self._parent)}-"
        with _refusing():
            self._remover = subprocess.Popen(
                ["/bin/sh", "-c", _REMOVE_AT_END_OF_INPUT],
                env={"PREFIX": self._prefix, "PATH": os.defpath},
                stdin=subprocess.PIPE,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                start_new_session=True,  # A signal to our process group must not reach it.
            )

    def limit(self, name: str, pid: int) -> None:
        """Move the process, with all its threads, into the cgroup ``name``. It is no error if it has ended."""
        group = Path(self._prefix + name)
        with _refusing():
            group.mkdir(exist_ok=True)
            _write(group, settings(self._parent.version, self._share))
            with suppress(ProcessLookupError):
                _write(group, {"cgroup.procs": str(pid)})

    def lift(self, name: str) -> None:
        """Remove the quota of the cgroup ``name``, if there is such a cgroup."""
        with _refusing(), suppress(FileNotFoundError):
            _write(Path(self._prefix + name), settings(self._parent.version, None))

    @contextmanager
    def limited(self, pids: Iterable[int]) -> Iterator[None]:
        """Give each process a quota of its own during the ``with`` block."""
        with ExitStack() as lifting:
            for pid in pids:
                lifting.callback(self.lift, str(pid))
                self.limit(str(pid), pid)
            yield

    def close(self) -> None:
        """Remove the cgroups. Idempotent."""
        if self._remover.returncode is None:
            self._remover.communicate(b"\n")


def find_parent(share: float) -> Parent:
    """Return the first of ``parents`` in which a cgroup can get this share of a core. Raises NoControlGroups."""
    with _refusing():
        places = parents(MOUNTS.read_text(), MEMBERSHIPS.read_text())
    reasons = []
    for parent in places:
        try:
            _probe(parent, share)
            return parent
        except OSError as error:
            reasons.append(f"{parent.path}: {_PROBE_ERRORS.get(error.errno, error.strerror)}")
    raise _refusal("; ".join(reasons) or "the cpu controller is not mounted")


_PROBE_ERRORS: dict[int | None, str] = {
    errno.ENOENT: "the cpu controller is not enabled for its children",
    errno.EINVAL: "its own CPU quota is smaller",
}


def _probe(parent: Parent, share: float) -> None:
    group = _new_path(parent)
    group.mkdir()
    try:
        _write(group, settings(parent.version, share))
    finally:
        group.rmdir()


def _new_path(parent: Parent) -> Path:
    return parent.path / f"dkv-{os.getpid()}-{secrets.token_hex(4)}"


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
        f"no control group can limit a node's CPU time here ({why}). Run as root on Linux with a writable cgroup file "
        "system, or in a cgroup whose cpu controller is delegated to you"
    )

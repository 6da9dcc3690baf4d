"""Reads the CPU quota that a container or a systemd unit gives a process, from Linux control groups (v1 or v2)."""

from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path, PurePosixPath

PROCESSES = Path("/proc")
MOUNTS = Path("/proc/self/mountinfo")


@dataclass(frozen=True, slots=True)
class Group:
    """A cgroup's directory, and its cgroup version."""

    path: Path
    version: int


def groups_of(mounts: str, memberships: str) -> list[Group]:
    """Return a process's cgroups and their visible ancestors, all of whose CPU quotas limit the process. No I/O.

    ``mounts`` is the text of ``/proc/PID/mountinfo``, and ``memberships`` is the text of ``/proc/PID/cgroup``. See
    proc(5).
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
            found += [Group(Path(point, path), version) for path in (below, *below.parents)]
    return found


@dataclass(frozen=True, slots=True)
class CpuQuota:
    """A cgroup's CPU quota as a ``share`` of one core, and its cumulative throttled time.

    The kernel adds up the throttled time of all cores, so ``throttled_s`` can grow faster than the clock.
    """

    share: float
    throttled_s: float


def quota_of(pid: int) -> CpuQuota | None:
    """Return the smallest quota that applies to the process, or None if it has none that can be read."""
    try:
        groups = groups_of(MOUNTS.read_text(), (PROCESSES / str(pid) / "cgroup").read_text())
    except OSError, ValueError:
        return None
    quotas = []
    for group in groups:
        with suppress(OSError, ValueError, KeyError):  # The cpu controller is not enabled for this group.
            quotas.append(_read_quota(group))
    return min(filter(None, quotas), key=lambda quota: quota.share, default=None)


def _read_quota(group: Group) -> CpuQuota | None:
    counters = dict(line.split() for line in (group.path / "cpu.stat").read_text().splitlines())
    if group.version == 2:
        quota_us, period_us = (group.path / "cpu.max").read_text().split()
        throttled_s = int(counters["throttled_usec"]) / 1e6
    else:
        quota_us = (group.path / "cpu.cfs_quota_us").read_text().strip()
        period_us = (group.path / "cpu.cfs_period_us").read_text()
        throttled_s = int(counters["throttled_time"]) / 1e9
    if quota_us in ("max", "-1"):
        return None
    return CpuQuota(int(quota_us) / int(period_us), throttled_s)

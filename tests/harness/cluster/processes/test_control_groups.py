"""Reading the CPU quota of a process's control groups."""

from pathlib import Path

import pytest
from dkv_harness.cluster.processes import control_groups
from dkv_harness.cluster.processes.control_groups import CpuQuota, groups_of, quota_of

V1 = "31 25 0:27 / /c/cpu,cpuacct rw shared:9 - cgroup cgroup rw,cpu,cpuacct\n"
CPUSET = "32 25 0:28 / /c/cpuset rw - cgroup cgroup rw,cpuset\n"
V2 = "30 25 0:26 / /c/unified rw - cgroup2 cgroup2 rw,nsdelegate\n"
DISK = "25 1 8:1 / / rw - ext4 /dev/sda1 rw\n"


@pytest.mark.parametrize(
    ("mounts", "memberships", "found"),
    [
        (DISK, "", []),
        (DISK + CPUSET, "3:cpuset:/\n", []),
        (V2 + V1, "2:cpu,cpuacct:/\n0::/\n", [("/c/unified", 2), ("/c/cpu,cpuacct", 1)]),
        (V2, "0::/a/b:c\n", [("/c/unified/a/b:c", 2), ("/c/unified/a", 2), ("/c/unified", 2)]),
        (V1.replace(" / ", " /box "), "2:cpu,cpuacct:/box/a\n", [("/c/cpu,cpuacct/a", 1), ("/c/cpu,cpuacct", 1)]),
        (V1.replace(" / ", " /box "), "2:cpu,cpuacct:/elsewhere\n", []),
    ],
    ids=["none", "another controller", "both versions", "version 2", "a container", "not below the mount"],
)
def test_cgroup_paths_and_versions_are_derived_from_mounts_and_memberships(
    mounts: str, memberships: str, found: list[tuple[str, int]]
) -> None:
    assert [(str(group.path), group.version) for group in groups_of(mounts, memberships)] == found


FILES_V1 = {"cpu.cfs_period_us": "10000\n", "cpu.stat": "nr_throttled 7\nthrottled_time 2500000000\n"}
FILES_V2 = {"cpu.stat": "usage_usec 9\nthrottled_usec 2500000\n"}


@pytest.mark.parametrize(
    ("mount", "files", "quota"),
    [
        (V1, FILES_V1 | {"cpu.cfs_quota_us": "1500\n"}, CpuQuota(0.15, 2.5)),
        (V1, FILES_V1 | {"cpu.cfs_quota_us": "-1\n"}, None),
        (V2, FILES_V2 | {"cpu.max": "1500 10000\n"}, CpuQuota(0.15, 2.5)),
        (V2, FILES_V2 | {"cpu.max": "max 10000\n"}, None),
        (V2, {"cpu.stat": "usage_usec 9\n"}, None),
        (CPUSET, {}, None),
        (V2, FILES_V2 | {"cpu.max": "9 10", "../cpu.max": "4 10", "../cpu.stat": "throttled_usec 0"}, CpuQuota(0.4, 0)),
    ],
    ids=["v1", "v1 unlimited", "v2", "v2 unlimited", "v2 without the controller", "not mounted", "an ancestor"],
)
def test_a_processs_cpu_quota_is_read_from_its_cgroup_files(tmp_path, monkeypatch, mount, files, quota) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(control_groups, "MOUNTS", Path("mounts"))
    monkeypatch.setattr(control_groups, "PROCESSES", tmp_path)
    Path("mounts").write_text(mount.replace(mount.split()[4], "."))
    Path("7").mkdir()
    Path("7/cgroup").write_text("2:cpu,cpuacct:/node\n0::/node\n")
    Path("node").mkdir()
    for name, text in files.items():
        Path("node", name).write_text(text)
    assert (quota_of(7), quota_of(8)) == (quota, None)

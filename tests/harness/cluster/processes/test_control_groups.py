"""Where control groups are made, what is written there, and that nothing is left of them."""

from __future__ import annotations

import subprocess
from contextlib import closing
from pathlib import Path

import pytest
from dkv_harness.cluster.processes import control_groups
from dkv_harness.cluster.processes.control_groups import (
    ControlGroups,
    CpuQuota,
    NoControlGroups,
    parents,
    quota_of,
    settings,
)

V1 = "31 25 0:27 / /c/cpu,cpuacct rw shared:9 - cgroup cgroup rw,cpu,cpuacct\n"
CPUSET = "32 25 0:28 / /c/cpuset rw - cgroup cgroup rw,cpuset\n"
V2 = "30 25 0:26 / /c/unified rw - cgroup2 cgroup2 rw,nsdelegate\n"
DISK = "25 1 8:1 / / rw - ext4 /dev/sda1 rw\n"


@pytest.mark.parametrize(
    ("mounts", "memberships", "found"),
    [
        (DISK, "", []),
        (DISK + CPUSET, "3:cpuset:/\n", []),
        (V2 + V1, "2:cpu,cpuacct:/a/b\n0::/\n", [("/c/cpu,cpuacct/a/b", 1), ("/c/unified", 2)]),
        (V2, "0::/a/b:c\n", [("/c/unified/a/b:c", 2), ("/c/unified/a", 2), ("/c/unified", 2)]),
        (V1.replace(" / ", " /box "), "2:cpu,cpuacct:/box/a\n", [("/c/cpu,cpuacct/a", 1)]),
        (V1.replace(" / ", " /box "), "2:cpu,cpuacct:/elsewhere\n", []),
    ],
    ids=["none", "another controller", "both versions", "version 2", "a container", "not below the mount"],
)
def test_places(mounts: str, memberships: str, found: list[tuple[str, int]]) -> None:
    assert [(str(parent.path), parent.version) for parent in parents(mounts, memberships)] == found


@pytest.mark.parametrize(
    ("share", "quota_us", "period_us"),
    [(0.16, 1600, 10000), (0.1, 1000, 10000), (0.08, 1000, 12500), (2, 20000, 10000)],
)
def test_quota_and_period(share: float, quota_us: int, period_us: int) -> None:
    assert settings(2, share) == {"cpu.max": f"{quota_us} {period_us}"}
    assert settings(1, share) == {"cpu.cfs_period_us": str(period_us), "cpu.cfs_quota_us": str(quota_us)}


def test_lifted_quota() -> None:
    assert (settings(1, None), settings(2, None)) == ({"cpu.cfs_quota_us": "-1"}, {"cpu.max": "max"})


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
    ],
    ids=["v1", "v1 unlimited", "v2", "v2 unlimited", "v2 without the controller", "not mounted"],
)
def test_quota_of_a_process(tmp_path, monkeypatch, mount, files, quota) -> None:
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


def test_a_group_without_the_controller_is_refused_and_removed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (root := tmp_path / "groups").mkdir()
    for name, text in {"MOUNTS": V2.replace("/c/unified", str(root)), "MEMBERSHIPS": "0::/\n"}.items():
        (tmp_path / name).write_text(text)
        monkeypatch.setattr(control_groups, name, tmp_path / name)
    with pytest.raises(NoControlGroups, match=r"no control group can limit .* Run as root"):
        ControlGroups()
    assert list(root.iterdir()) == []


@pytest.mark.root
def test_a_real_process_is_limited_and_its_group_removed() -> None:
    try:
        groups = ControlGroups()
    except NoControlGroups as refusal:
        pytest.skip(str(refusal))
    with closing(groups), subprocess.Popen(["cat"], stdin=subprocess.PIPE) as process:
        with groups.limited([process.pid]):
            its = parents(control_groups.MOUNTS.read_text(), Path(f"/proc/{process.pid}/cgroup").read_text())
            assert quota_of(process.pid).share == control_groups.SHARE
        assert quota_of(process.pid) is None
    assert not its[0].path.exists()

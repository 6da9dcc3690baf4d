"""Where control groups are made, what is written there, and that nothing is left of them."""

from __future__ import annotations

import subprocess
from contextlib import closing
from pathlib import Path

import pytest
from dkv_harness.bench import control_groups
from dkv_harness.bench.control_groups import ControlGroups, NoControlGroups, parents, settings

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


def test_limits_are_set_and_lifted() -> None:
    assert [settings(2, quota_us) for quota_us in (1_600, None)] == [
        {"cpu.max": "1600 10000"},
        {"cpu.max": "max 10000"},
    ]
    assert [settings(1, quota_us)["cpu.cfs_quota_us"] for quota_us in (1_600, None)] == ["1600", "-1"]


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
            (group,) = (parent for parent in its if parent.path.name.startswith("dkv-bench-"))
            written = {name: (group.path / name).read_text().strip() for name in settings(group.version, None)}
        lifted = {name: (group.path / name).read_text().strip() for name in written}
    assert (written, lifted) == (settings(group.version, control_groups.QUOTA_US), settings(group.version, None))
    assert not group.path.exists()

"""Points: counted, armed from now on, deadly once, and named."""

import os
import signal
import subprocess
import sys

import pytest

from dkv.faults.points import POINTS, Points


@pytest.fixture
def deaths():
    return []


@pytest.fixture
def points(deaths):
    return Points(kill=lambda: deaths.append("killed"))


def test_every_crash_point_has_a_description():
    rooms = {name.partition(".")[0] for name in POINTS}
    assert rooms == {"fsync", "append", "vote", "trim", "checkpoint", "snapshot", "send", "answer", "apply"}
    assert all(sentence.endswith(".") and len(sentence) > 20 for sentence in POINTS.values())


def test_an_armed_crash_point_kills_only_at_its_kth_hit_after_arming(points, deaths):
    points.hit("fsync")
    points.arm({"fsync": {"kill_at": 2}})
    points.hit("fsync")
    points.hit("send.before")
    assert deaths == []
    points.hit("fsync")
    assert deaths == ["killed"]
    points.hit("fsync")
    assert deaths == ["killed"]
    assert points.hits() == {**dict.fromkeys(POINTS, 0), "fsync": 4, "send.before": 1}


def test_arming_crash_points_replaces_the_previously_armed_ones(points, deaths):
    points.arm({"fsync": {"kill_at": 1}, "vote.after_commit": {"kill_at": 3}})
    assert points.status() == {"fsync": {"kill_at": 1}, "vote.after_commit": {"kill_at": 3}}
    points.arm({"trim.after_commit": {"kill_at": 1}})
    points.hit("fsync")
    points.arm({})
    points.hit("trim.after_commit")
    assert deaths == []
    assert points.status() == {}


@pytest.mark.parametrize(
    ("wanted", "complaint"),
    [
        ({"fsnyc": {"kill_at": 1}}, r"no crash point 'fsnyc'; .* are: fsync, append\.before_commit, .*apply\.after"),
        ({"fsync": {"kill_at": 0}}, r"fsync: expected \{\"kill_at\": N\}"),
        ({"fsync": {"kill_at": True}}, "fsync: expected"),
        ({"fsync": {"kill_at": 1.5}}, "fsync: expected"),
        ({"fsync": {"kill_at": 1, "twice": True}}, "fsync: expected"),
        ({"fsync": {}}, "fsync: expected"),
        ({"fsync": 3}, "fsync: expected"),
        ({"fsync": {"kill_at": 1}, "apply": {"kill_at": 1}}, "no crash point 'apply'"),
    ],
)
def test_an_invalid_request_to_enable_a_crash_point_is_refused_and_changes_nothing(points, deaths, wanted, complaint):
    points.arm({"send.after": {"kill_at": 1}})
    with pytest.raises(ValueError, match=complaint):
        points.arm(wanted)
    assert points.status() == {"send.after": {"kill_at": 1}}


def test_hitting_an_unknown_crash_point_fails_an_assertion(points):
    with pytest.raises(AssertionError, match="not a crash point"):
        points.hit("lunch")


def test_an_armed_crash_point_kills_the_process_with_sigkill():
    script = (
        'from dkv.faults.points import Points; p = Points(); p.arm({"fsync": {"kill_at": 1}}); p.hit("fsync"); print()'
    )
    child = subprocess.run([sys.executable, "-c", script], capture_output=True, timeout=60, cwd=os.curdir)
    assert (child.returncode, child.stdout, child.stderr) == (-signal.SIGKILL, b"", b"")

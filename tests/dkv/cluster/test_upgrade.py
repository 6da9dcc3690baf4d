"""When a cluster goes on to the next feature level, and who may join it then."""

import pytest

import dkv
from dkv.cluster.discovery import Sighting
from dkv.cluster.upgrade import OLDEST_PEER, RETRY_TURNS, FileFormat, check_version, lagging
from dkv.directory import MemberInfo
from dkv.errors import MembershipRefused
from dkv.gossip.wire.internal_queries import Status
from dkv.kv import features
from dkv.raft.contracts import DiskFull
from tests.system.releases import PREVIOUS


def seen(name, version=dkv.__version__, status=Status.ALIVE):
    return Sighting(MemberInfo(f"{name}.00000000", name, "h:1", "h:2"), "c", status, 0.0, version)


MEMBERS = ["n1.00000000", "n2.00000000", "n3.00000000"]


@pytest.mark.parametrize(
    ("version", "level"),
    [
        ("0.1.0", 1),
        ("0.2.0.dev0", 1),
        ("0.3.0.dev0", 2),
        ("0.4.9", 2),
        ("0.5.0.dev0", 3),
        ("0.6.0", 4),
        ("0.7.0.dev0", 5),
        ("0.8.0.dev0", 6),
        ("0.9.0.dev0", 7),
        ("0.10", 7),
        ("0.18.0", 7),
        ("0.19.0", 8),
        ("0.20.0", 9),
        ("1.0.0", 9),
        ("", 1),
        ("new", 1),
    ],
)
def test_each_version_maps_to_its_feature_level(version, level):
    assert features.spoken_by(version) == level


def test_the_current_version_supports_the_latest_feature_level():
    assert features.spoken_by(dkv.__version__) == features.LATEST


@pytest.mark.parametrize(
    ("others", "why"),
    [
        ([seen("n2"), seen("n3")], {}),
        ([seen("n2"), seen("n3", "0.2.0")], {"n3": "it runs version 0.2.0"}),
        ([seen("n2")], {"n3": "gossip does not report it as alive, so its version is unknown"}),
        (
            [seen("n2"), seen("n3", status=Status.FAILED)],
            {"n3": "gossip does not report it as alive, so its version is unknown"},
        ),
        ([seen("n2"), seen("n3"), seen("n4", "0.1.0")], {}),
    ],
)
def test_members_with_an_old_or_unknown_version_are_reported_as_blocking_a_feature_upgrade(others, why):
    assert lagging(MEMBERS[0], MEMBERS, others) == why


@pytest.mark.parametrize("version", ["0.18.0", "0.9.0.dev0", ""])
def test_a_node_older_than_the_previous_release_cannot_join(version):
    with pytest.raises(MembershipRefused, match=f"upgrade n4 to {OLDEST_PEER}"):
        check_version("n4", version, features.FIRST)


def test_a_node_of_the_previous_release_can_join_unless_it_lacks_the_clusters_feature_level():
    assert features.numbers_of(PREVIOUS) == features.numbers_of(OLDEST_PEER)
    check_version("n4", PREVIOUS, features.USUAL)
    check_version("n4", dkv.__version__, features.LATEST)
    with pytest.raises(MembershipRefused, match="too old for this cluster's data"):
        check_version("n4", PREVIOUS, features.LATEST + 1)


class Machine:
    feature_level = 1


def test_a_log_format_upgrade_that_fails_on_a_full_disk_is_retried_until_it_succeeds():
    raised, outcomes = [], [DiskFull("full"), None]

    def background(work, done):
        work()
        done(outcomes.pop(0))

    machine = Machine()
    follower = FileFormat(lambda: machine, raised.append, background)
    follower.follow()
    assert raised == []
    machine.feature_level = 2
    for _ in range(RETRY_TURNS + 1):
        follower.follow()
    assert raised == [2]
    follower.follow()
    follower.follow()
    assert raised == [2, 2]

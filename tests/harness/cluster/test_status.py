"""The one decoder of ``/status``, on what nodes of each release and in each state send."""

import time

import pytest
from dkv_harness.cluster.access.exchange import Reply
from dkv_harness.cluster.access.observe import status_of

FIRST_RELEASE = {
    "pid": 7,
    "version": "0.1.0",
    "role": "candidate",
    "term": 3,
    "leader": None,
    "leader_contact_s": None,
    "vote": None,
    "voters": ["n2", "n1"],
    "peers": {"n2.0a": {"name": "n2", "link": None, "rtt_s": None}},
}


def test_the_status_format_of_the_first_dkv_release_is_still_decoded() -> None:
    status = status_of(Reply(200, FIRST_RELEASE), pid=7)
    assert status is not None
    assert (status.role, status.voters, status.feature_level, status.clock_s) == ("candidate", ("n1", "n2"), 1, None)


def test_a_nodes_problems_damage_and_clock_are_decoded_from_its_status() -> None:
    troubles = [
        {"code": "disk_full", "message": "", "check": "disk"},
        {"code": "snapshot", "message": "", "check": None},
    ]
    damage = {"what": "A bad block.", "identity": "n1.0a", "waiting_for": "no leader"}
    status = status_of(Reply(200, {"troubles": troubles, "damage": damage, "wall_ms": (time.time() + 9000) * 1000}))
    assert status is not None
    assert ([trouble.serves for trouble in status.troubles], status.is_silent) == ([False, True], True)
    assert (status.role, str(status.damage)) == ("", "A bad block; it waits to rejoin: no leader")
    assert status.clock_s == pytest.approx(9000, abs=600)


@pytest.mark.parametrize(
    "reply",
    [None, Reply(503, FIRST_RELEASE), Reply(200, [7]), Reply(200, {"pid": 8}), Reply(200, {"pid": 7, "term": "new"})],
)
def test_a_reply_that_is_not_this_nodes_status_decodes_to_none(reply: Reply | None) -> None:
    assert status_of(reply, pid=7) is None

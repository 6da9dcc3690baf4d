"""What a node says is wrong with it, on ``/status`` and on ``/readyz`` alike."""

import asyncio
import errno
import os
from contextlib import ExitStack
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest

from dkv.node.health import CODES, Certificate, Condition, Memory, troubles
from dkv.node.status import Components, NodeOperations, open_files
from dkv.raft.status import Role
from dkv.raft.storage import space as disk_space
from dkv.raft.storage.space import Room
from tests.dkv.membership_stage import N2

Inside = Any
DAY_S = 86_400


@pytest.mark.parametrize(
    ("condition", "code", "check", "says"),
    [
        ({"room": Room.NONE}, "disk_full", "disk", "n1's disk is full: writes are refused until there is room"),
        ({"room": Room.UPKEEP}, "disk_nearly_full", "disk", "n1's disk is all but full: writes, deletes too, are"),
        ({"room": Room.DELETES}, "disk_nearly_full", "disk", "n1's disk is nearly full: sets are refused until there"),
        ({"has_leader": False}, "no_leader", "leader", "n1 has no leader"),
        ({"role": Role.LEARNER}, "no_vote", "member", "n1 has no vote yet"),
        ({"role": Role.REMOVED}, "no_vote", "member", "n1 was removed from the cluster"),
        ({"snapshots": [(0, 0)]}, "snapshot", None, "n1 is far behind and is receiving a snapshot"),
        ({"snapshots": [(1, 4), (2, 5)]}, "snapshot", None, "n1 is far behind and is receiving a snapshot: 3 B of 9 B"),
        ({"stragglers": ["n2.0000000a"]}, "falling_behind", None, "n1 has waited over a minute for n2 to catch up"),
        ({"links_down": ["n2.0000000a"]}, "link_down", None, "n1 has no working link with n2, which is running"),
        ({"slow_commit_s": 1.24}, "disk_slow", None, "n1's disk is slow: a commit took 1.2 s"),
        ({"overloaded_by": "10.0.0.7"}, "overloaded", None, "n1 gets large requests faster than it can serve"),
        ({"refuses_connections": True}, "connections_full", None, "n1 has reached its connection limit"),
        ({"files": 250, "files_max": 256}, "few_files", None, "n1 has 250 of 256 file descriptors open"),
        ({"loses_log_lines": True}, "log_blocked", None, "n1 is dropping log messages"),
        ({"memory": Memory(800, 1000, "n2", False)}, "memory_nearly_full", None, "n1's store is nearly full, with 800"),
        ({"memory": Memory(960, 1000, "n2", True)}, "memory_full", None, "n1's store is full, with 960 B of the 1000"),
        ({"certificate": Certificate(13 * DAY_S, 365 * DAY_S)}, "certificate_expiring", None, "n1's certificate"),
        ({"certificate": Certificate(3600, DAY_S)}, "certificate_expiring", None, "n1's certificate"),
        ({"certificate": Certificate(-1, DAY_S)}, "certificate_expired", None, "n1's certificate"),
        ({"certificate": Certificate(DAY_S, DAY_S, "", "db1")}, "certificate_lost_host", None, "n1's new certificate"),
        ({"limited_tokens": ["web"]}, "token_not_root", None, "n1 has a client's access token, web, in its token file"),
        ({"certificate": Certificate(DAY_S, DAY_S, "no key.")}, "certificate_unusable", None, "n1 keeps its old"),
    ],
)
def test_each_health_problem_is_reported_with_an_error_code_a_check_name_and_a_message(
    condition: dict[str, Any], code: str, check: str | None, says: str
) -> None:
    (trouble,) = troubles(Condition(name="n1", **condition))
    assert (trouble.code, trouble.check) == (code, check)
    assert trouble.message.startswith(says)
    assert code in CODES, "it would be missing from the metrics"


@pytest.mark.parametrize("certificate", [Certificate(15 * DAY_S, 365 * DAY_S), Certificate(DAY_S / 3, DAY_S)])
def test_memory_use_and_certificate_expiry_within_their_thresholds_cause_no_warning(certificate: Certificate) -> None:
    assert troubles(Condition(name="n1", memory=Memory(799, 1000, "n1", False), certificate=certificate)) == []


@pytest.mark.parametrize("role", [Role.LEADER, Role.FOLLOWER, Role.CANDIDATE])
def test_a_healthy_node_reports_no_problems(role: Role) -> None:
    assert troubles(Condition(name="n1", role=role, slow_commit_s=0.9, files=200, files_max=256)) == []


def operations(inside: Inside, awaited: tuple[str, ...] = ()) -> NodeOperations:
    """Over the inside of ``n1``."""
    found = NodeOperations(SimpleNamespace(id="n1", data_dir=Path("/nonexistent")), "0", inside.clock, lambda why: None)  # type: ignore[arg-type]
    nobody: Any = None
    found.open(
        Components(
            "c1",
            inside.host,
            inside.replica,
            inside.store,
            nobody,
            inside.directory,
            nobody,
            nobody,
            nobody,
            SimpleNamespace(startup=SimpleNamespace(check=lambda: awaited)),
            lambda: 0,
            inside.storage,
            nobody,
            SimpleNamespace(dissenters=dict),
            SimpleNamespace(slow_leader=SimpleNamespace(slowness=None), link_monitor=SimpleNamespace(cut=())),
            nobody,
        )
    )
    return found


async def readiness(inside: Inside) -> dict[str, str]:
    """It is asked with an hour's patience, and has to answer long before."""
    async with asyncio.timeout(30):
        return await operations(inside).readiness(inside.soon(3600))


@pytest.mark.asyncio
async def test_a_serving_node_passes_all_readiness_checks(inside: Inside) -> None:
    assert await readiness(inside) == dict.fromkeys(("leader", "read", "disk", "member"), "ok")


@pytest.mark.asyncio
async def test_the_readiness_check_reports_a_replica_that_is_still_loading(inside: Inside) -> None:
    checks = await operations(inside, ("group 2 is loading",)).readiness(inside.soon(3600))
    assert checks["replicas"] == "group 2 is loading"


@pytest.mark.parametrize(
    ("leader", "failed"),
    [(None, ["leader", "read"]), (N2.identity, ["read"])],
    ids=["nobody leads", "it died just now"],
)
@pytest.mark.asyncio
async def test_readiness_checks_fail_promptly_when_no_quorum_answers(
    inside: Inside, leader: str | None, failed: list[str]
) -> None:
    inside.replica.follow(leader)
    inside.replica.hold = True  # no read is answered
    checks = await readiness(inside)
    assert [name for name, said in checks.items() if said != "ok"] == failed


@pytest.mark.asyncio
async def test_readiness_reports_a_full_disk_and_skips_the_read_check(
    inside: Inside, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(disk_space, "CHECK_S", 0.0)
    inside.replica.hold = inside.host.space.full = True
    checks = await readiness(inside)
    assert checks["disk"] == "n1's disk is full: writes are refused until there is room"
    assert checks["read"].startswith("not tried")


def test_open_files_are_counted(monkeypatch: pytest.MonkeyPatch) -> None:
    with ExitStack() as stack:
        before, most = open_files()
        for _ in range(3):
            stack.enter_context(open("/dev/null"))
        found, _ = open_files()
        assert before + 3 <= found < most
    monkeypatch.setattr(os, "open", mock.Mock(side_effect=OSError(errno.EMFILE, "Too many open files")))
    assert open_files() == (most, most)


def test_the_full_disk_message_ends_with_advice_on_what_to_delete() -> None:
    (trouble,) = troubles(Condition(name="n1", room=Room.NONE, room_advice="Delete x"))
    assert trouble.message.endswith("until there is room. Delete x")

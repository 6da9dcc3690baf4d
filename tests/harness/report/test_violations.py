"""A violation that concerns a key names it, and its report shows the last operations on it. In virtual time."""

import asyncio
from contextlib import nullcontext
from dataclasses import replace
from unittest.mock import AsyncMock, Mock

import pytest
from dkv_harness.chaos.backups import BackupTaker, Taken
from dkv_harness.chaos.idle_phase import IdlePhase
from dkv_harness.chaos.shard_audit import ShardAudit
from dkv_harness.checker import watches
from dkv_harness.checker.mirrors import FOLDERS, batch_of
from dkv_harness.experiment import checks, copies, exactly_once
from dkv_harness.faults.plan.plan import IDLE_FAULTS
from dkv_harness.history.events import Event, EventType
from dkv_harness.history.operations import Operation
from dkv_harness.report import text
from dkv_harness.report.evidence import _touches, related_operations
from dkv_harness.report.recording import parse
from dkv_harness.workloads import key_log
from dkv_harness.workloads.key_log import KeyLog
from dkv_harness.workloads.mirrors import Mirrors
from dkv_harness.workloads.revision_order import Order
from dkv_harness.workloads.watchers import Watchers

from dkv.client import Answer
from dkv.errors import BadRequest, NoLeader
from tests.harness.virtual_time import run

OK = EventType.OK
HISTORY = (
    Operation(0, "write", "k", "v", 0, 1.0, OK, return_s=1.1),
    Operation(0, "delete", "gone", None, 2, 2.0, OK, return_s=2.1, result=True),
    Operation(0, "txn", "lists", [["append", "list", 7]], 4, 3.0, OK, return_s=3.1),
)
MIRRORED = f"{FOLDERS[0]}2"


def clock():
    return asyncio.get_running_loop().time()


def serving(**methods):
    return Mock(session=lambda *_: nullcontext(AsyncMock(**methods)), nodes=["n1"], table=AsyncMock(return_value=None))


async def mirrors_after_a_batch():
    """Return the workload, whose store has batch 1, and a mirror that still has one key of batch 0."""
    stored = {key: value for key, value in batch_of(1, FOLDERS).items() if value}

    async def scan(prefix):
        for key, value in stored.items():
            yield Mock(key=key, value=value)

    mirrors = Mirrors(serving(scan=scan), Mock(seed=1), clock, is_sharded=False)
    mirror = Mock(snapshot=lambda: stored | {MIRRORED: "0"}, wait=AsyncMock(side_effect=NoLeader("")))
    mirrors._mirrors = {"mirror 1": mirror}
    await mirrors._write(AsyncMock(), 1, FOLDERS)
    return mirrors, mirror


async def torn_mirror():
    mirrors, mirror = await mirrors_after_a_batch()
    await mirrors._judge("mirror 1", mirror)
    return mirrors.checks()[0]


async def stale_mirror():
    mirrors, _ = await mirrors_after_a_batch()
    mirrors._clock = Mock(side_effect=[0, 0, 99])
    await mirrors.finish(Mock())
    return mirrors.checks()[0]


async def lost_marker():
    async def batch(commands):
        return [Answer(val=each.get("val"), revision=5 * ("val" in each)) for each in commands]

    system = serving(batch=batch)
    audit = ShardAudit(system, Mock(), clock, clock() + 0.25)
    await audit._write(AsyncMock(batch=batch))
    await audit.after_reads(Mock())
    return audit.checks()[-1]


async def idle(**methods):
    experiment = Mock(clock=clock, world=AsyncMock(), plan=Mock(faults=(), mix={IDLE_FAULTS: []}))
    phase = IdlePhase(serving(**methods), experiment)
    await phase.after_reads(Mock())
    return (await phase.finish(Mock()))[0]


async def overdue_key():
    return await idle(get=AsyncMock(return_value=""))


async def rejected_set():
    return await idle(set=AsyncMock(side_effect=BadRequest("")))


async def old_backup():
    plan = Mock(work=Mock(is_on_registers=False))
    taker = BackupTaker(Mock(restored=AsyncMock(return_value={})), Mock(), plan, 1, Mock(), clock)
    return await taker._judge(Taken(Mock(), "n1", 5.0, 6.0), {"backup-mark/0": [copies.Write("m0", 1.0, 2.0)]})


async def missed_write():
    return watches.judge([watches.Watcher("watcher 1")], HISTORY[:1])


async def missed_deletion():
    return watches.judge([watches.Watcher("watcher 1")], HISTORY[1:2])


async def late_watcher():
    watchers = Watchers(Mock(), Mock(), clock, is_sharded=False)
    watchers._watchers = [watches.Watcher("watcher 1")]
    watchers._tasks = [asyncio.get_running_loop().create_future()]
    return await watchers._check(AsyncMock(), [])


async def lost_element():
    append = Event(process=0, type=OK, f="append", key="list", value=7, time_s=3.1)
    final = Event(process=0, type=OK, f="read", key="list", value=[], time_s=9.0)
    return exactly_once.presence([append], [final], "append")


async def reused_revision():
    order = Order()
    for key in ("a", "b"):
        order.acknowledged(order.before(key), key, 5, "n1")
    return order.check()


async def unread_key():
    return checks.progress(0.1, {"n1": ["k"]}, 20.0)


@pytest.mark.parametrize(
    ("violate", "key", "operation"),
    [
        (torn_mirror, MIRRORED, f"{MIRRORED}  set to 1 → ok"),
        (stale_mirror, MIRRORED, f"{MIRRORED}  set to 1 → ok"),
        (lost_marker, "marker/1", "marker/1  set → revision 5"),
        (lost_marker, "marker/1", "marker/1  get → absent"),
        (overdue_key, "idle/last", "idle/last  set with a TTL of 0.6 s → ok"),
        (overdue_key, "idle/last", "idle/last  get → exists"),
        (rejected_set, "idle/last", "idle/last  set with a TTL of 0.6 s → BAD_REQUEST"),
        (old_backup, "backup-mark/0", "backup-mark/0  write m0"),
        (missed_write, "k", "k  write v  ok"),
        (missed_deletion, "gone", "gone  delete  ok"),
        (late_watcher, "k-last", "k-last  write done → ok"),
        (lost_element, "list", "list + 7"),
        (reused_revision, "b", "write of b at revision 5"),
        (unread_key, "k", "k  write v  ok"),
    ],
)
def test_a_violation_names_its_key_and_shows_the_last_operations_on_it(violate, key, operation):
    verdict = checks.verdict([run(violate())], [], {})
    (check,) = verdict.checks
    assert (check.validity, check.key) == ("invalid", key)
    assert key in verdict.sentence
    recording = replace(parse("run", {}), operations=HISTORY, verdict=verdict)
    assert operation in "\n".join([*text.story(check), *related_operations(recording, check)])


@pytest.mark.parametrize(
    ("key", "sentence", "added"),
    [
        ("k1", "'k1' is gone", ""),
        ("a/", "a/b is gone", ""),
        ("k1", "k12 is gone", " (concerns k1)"),
        (None, "n1 is gone", ""),
    ],
)
def test_a_message_gains_its_key_only_if_it_lacks_it(key, sentence, added):
    (check,) = checks.verdict([KeyLog("any", float).violation(sentence, key)], [], {}).checks
    assert check.sentence == sentence + added


def test_a_cluster_that_acknowledges_no_write_is_named_by_its_nodes():
    assert checks.progress(None, {}, 20.0, nodes=["n1", "n2"]).sentence.endswith("healed; the nodes are n1, n2")


def test_an_error_within_a_batch_is_blamed_on_its_own_key():
    log = KeyLog("any", float)
    with pytest.raises(BadRequest), log.sending({"a": "get", "b": "get"}) as outcomes:  # noqa: PT012
        outcomes["a"] = "absent"
        raise BadRequest("")
    assert log.violation("rejected").key == "b"


def test_a_log_forgets_its_oldest_keys(monkeypatch):
    monkeypatch.setattr(key_log, "KEYS_MAX", 2)
    log = KeyLog("any", float)
    with log.sending(dict.fromkeys("abc", "get")):
        lines = [log.violation("wrong", key).last_operations for key in "ac"]
    assert lines == [(), ("0.000 to ? s  c  get → no reply",)]


@pytest.mark.parametrize(("key", "is_touched"), [("deleted", True), ("read", False), ("other", False)])
def test_a_transaction_touches_the_keys_that_it_changes_also_by_a_step_without_a_value(key, is_touched):
    transaction = Operation(0, "txn", "k1", [["r", "read"], ["d", "deleted"]], 0, 1.0, OK, return_s=1.1)
    assert _touches(transaction, key) is is_touched

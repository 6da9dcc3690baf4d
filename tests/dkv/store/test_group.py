"""What happens to a request between the HTTP edge and the log."""

import asyncio
from typing import Any
from unittest.mock import Mock

import pytest

from dkv.errors import (
    Busy,
    LeadershipLost,
    NoLeader,
    NoSpace,
    NotLeader,
    Outcome,
    Timeout,
    TooLarge,
    UpgradePending,
)
from dkv.kv import features, settings
from dkv.kv.commands import VALUE_BYTES_MAX, Batch, Code, Command, Op, Row, decode_batch, encode_batch
from dkv.kv.structs import Transaction
from dkv.kv.transactions import command_of
from dkv.protocol import invitations
from dkv.protocol.levels import Level
from dkv.raft.status import Role
from dkv.raft.storage import space as disk_space
from dkv.raft.waiters import FutureTicket
from dkv.store import batch_delay
from dkv.store import group as store_module
from dkv.store.quota import Limit

Inside = Any
N2 = "n2.0000000a"


def put(key: str, value: str = "v", **more: Any) -> Command:
    return Command(Op.SET, key, value, **more)


async def write(inside: Inside, *commands: Command, seconds: float = 10.0) -> Any:
    return await inside.store.write(commands, deadline=inside.soon(seconds))


async def read(inside: Inside, *keys: str, level: Level = Level.LINEARIZABLE, **more: Any) -> Any:
    return await inside.store.read(keys, level, deadline=inside.soon(more.pop("seconds", 10.0)), **more)


@pytest.mark.asyncio
async def test_concurrent_writes_share_one_log_entry_but_get_separate_results(inside: Inside) -> None:
    first, second = await asyncio.gather(
        write(inside, put("a"), put("b")), write(inside, Command(Op.DELETE, "none"), put("c"))
    )
    assert [result.code for result in first + second] == [Code.OK, Code.OK, Code.NOT_FOUND, Code.OK]
    assert len(inside.replica.payloads) == 1
    assert decode_batch(inside.replica.payloads[0]).time_ms == inside.wall_ms
    assert {first[0].revision, second[1].revision} == {inside.replica.last_index}


@pytest.mark.asyncio
async def test_commands_beyond_the_batch_size_limit_go_into_the_next_log_entry(
    inside: Inside, monkeypatch: pytest.MonkeyPatch
) -> None:
    """One that takes all that waits, up to 64 MiB of small commands, answers nobody for half a second."""
    monkeypatch.setattr(store_module, "TURN_COMMANDS_MAX", 3)
    sizes = [2, 1, 1, 5, 2]
    requests = [[put(f"{which}-{number}") for number in range(size)] for which, size in enumerate(sizes)]
    turns = inside.host.turns
    answers = await asyncio.gather(*(write(inside, *request) for request in requests))
    assert [len(answer) for answer in answers] == sizes
    assert [len(decode_batch(payload).commands) for payload in inside.replica.payloads] == [3, 1, 5, 2]
    assert inside.host.turns - turns >= 4
    assert inside.store.pending == 0


@pytest.mark.asyncio
async def test_writes_arriving_while_an_entry_is_in_flight_are_batched_into_the_next(
    inside: Inside, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(batch_delay, "QUEUE_S", 60.0)
    inside.replica.hold = True
    first = asyncio.ensure_future(write(inside, put("a")))
    await inside.turn()
    rest = []
    for key in "bcd":
        rest.append(asyncio.ensure_future(write(inside, put(key))))
        await inside.turn()
    assert len(inside.replica.entries) == 1
    inside.replica.hold = False
    await inside.turn()
    await asyncio.gather(first, *rest)
    assert [len(decode_batch(payload).commands) for payload in inside.replica.payloads] == [1, 3]


@pytest.mark.asyncio
async def test_a_slow_entry_in_flight_holds_later_writes_only_for_a_bounded_time(
    inside: Inside, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(batch_delay, "QUEUE_S", 0.01)
    inside.replica.hold = True
    requests = [asyncio.ensure_future(write(inside, put("a")))]
    await inside.turn()
    requests.append(asyncio.ensure_future(write(inside, put("b"))))
    for _ in range(10_000):  # no other turn is asked for
        if len(inside.replica.entries) == 2:
            break
        await asyncio.sleep(0.001)
    assert len(inside.replica.entries) == 2
    inside.replica.refusal = LeadershipLost("deposed")
    inside.replica.hold = False
    await inside.turn()
    assert [type(error) for error in await asyncio.gather(*requests, return_exceptions=True)] == [LeadershipLost] * 2
    inside.replica.refusal, inside.replica.hold = None, True
    monkeypatch.setattr(batch_delay, "QUEUE_S", 60.0)
    alone = asyncio.ensure_future(write(inside, put("c")))
    await inside.turn()
    assert len(inside.replica.entries) == 1, "nothing is on its way any more: nothing to wait for"
    inside.replica.hold = False
    await inside.turn()
    await alone


@pytest.mark.asyncio
async def test_two_writes_of_one_key_get_two_revisions(inside: Inside) -> None:
    first, second = await asyncio.gather(write(inside, put("a", "1")), write(inside, put("a", "2")))
    assert second[0].revision == first[0].revision + 1
    assert (await read(inside, "a")).rows == [Row("2", second[0].revision)]
    assert inside.store.pending == 0


@pytest.mark.asyncio
async def test_concurrent_reads_share_one_leadership_confirmation(inside: Inside) -> None:
    await write(inside, put("a"))
    replies = await asyncio.gather(read(inside, "a", "b"), read(inside, "b"))
    assert inside.replica.rounds == 1
    assert [reply.rows for reply in replies] == [[Row("v", 2), None], [None]]
    assert {(reply.index, reply.level) for reply in replies} == {(2, Level.LINEARIZABLE)}


@pytest.mark.asyncio
async def test_a_strong_read_goes_through_the_log(inside: Inside) -> None:
    await write(inside, put("a"))
    reply = await read(inside, "a", "b", level=Level.STRONG)
    assert (reply.rows, reply.level) == ([Row("v", 2), None], Level.STRONG)
    assert len(inside.replica.payloads) == 2


@pytest.mark.parametrize(
    ("leader", "error", "says"),
    [(N2, NotLeader, "n2 at 127.0.0.1:30002 is"), (None, NoLeader, "No leader"), ("x.0", NoLeader, "No leader")],
)
@pytest.mark.asyncio
async def test_a_follower_refuses_leader_only_requests_and_names_the_leader(
    inside: Inside, leader: str | None, error: type[Exception], says: str
) -> None:
    inside.replica.follow(leader)
    await inside.turn()
    for request in (write(inside, put("a")), read(inside, level=Level.WEAK), read(inside, level=Level.STRONG)):
        with pytest.raises(error, match=says) as refusal:
            await request
        assert refusal.value.outcome is Outcome.NOT_APPLIED
        assert (refusal.value.leader is None) == (error is NoLeader)
        assert (refusal.value.retry_after_s is None) == (error is NotLeader)
    if error is NotLeader:  # else a leader may be found before the write has come
        with pytest.raises(error, match=says):
            inside.store.check_leader()
    else:
        inside.store.check_leader()
    assert (await read(inside, "a", level=Level.NONE)).rows == [None]
    assert (await read(inside, "a")).rows == [None]


@pytest.mark.asyncio
@pytest.mark.parametrize(("leader", "waits"), [(N2, [False, False, False]), (None, [True, True, False])])
async def test_only_a_limited_number_of_writes_wait_for_a_leader_and_only_if_none_is_known(
    inside: Inside, monkeypatch: pytest.MonkeyPatch, leader: str | None, waits: list[bool]
) -> None:
    monkeypatch.setattr(store_module, "REQUESTS_MAX", 2)
    inside.replica.follow(leader)
    tickets = [Mock() for _ in waits]
    for ticket in tickets:
        inside.store.begin_write([put("a")], ticket, deadline=inside.soon(10))
    assert [not ticket.fail.called for ticket in tickets] == waits


@pytest.mark.asyncio
async def test_a_write_waits_for_the_end_of_an_election(inside: Inside) -> None:
    inside.replica.follow(None)
    waiting = asyncio.ensure_future(write(inside, put("a")))
    await inside.turn()
    assert not waiting.done()
    inside.replica.follow(N2)
    await inside.turn()
    with pytest.raises(NotLeader, match="n2 at"):
        await waiting
    inside.replica.follow(None)
    waiting = asyncio.ensure_future(write(inside, put("a")))
    await inside.turn()
    inside.replica.role, inside.replica.leader = Role.LEADER, inside.replica.me
    inside.host.wake()
    assert [result.code for result in await waiting] == [Code.OK]
    assert inside.store.pending == 0


@pytest.mark.asyncio
async def test_a_write_is_redirected_to_the_new_leader_if_leadership_changes_before_the_append(inside: Inside) -> None:
    waiting = asyncio.ensure_future(write(inside, put("a")))
    await asyncio.sleep(0)
    inside.replica.follow(N2)
    with pytest.raises(NotLeader) as refusal:
        await waiting
    assert refusal.value.leader.id == "n2"


@pytest.mark.asyncio
async def test_a_write_has_unknown_outcome_if_the_leader_is_deposed_after_the_append(inside: Inside) -> None:
    inside.replica.refusal = LeadershipLost("deposed")
    requests = await asyncio.gather(*(write(inside, put(key)) for key in "ab"), return_exceptions=True)
    assert [type(error) for error in requests] == [LeadershipLost, LeadershipLost]
    assert requests[0] is not requests[1]
    assert {error.outcome for error in requests} == {Outcome.UNKNOWN}
    assert inside.store.pending == 0


@pytest.mark.asyncio
async def test_a_timeout_is_reported_as_unknown_outcome_for_a_write_and_not_applied_for_a_read(inside: Inside) -> None:
    inside.replica.hold = True
    with pytest.raises(Timeout) as late:
        await write(inside, put("a"), seconds=0.03)
    assert late.value.outcome is Outcome.UNKNOWN
    assert inside.store.pending == 1
    with pytest.raises(Timeout) as late:
        await read(inside, "a", seconds=0.03)
    assert late.value.outcome is Outcome.NOT_APPLIED
    inside.replica.hold = False
    await inside.turn()
    assert inside.store.pending == 0
    assert (await read(inside, "a")).rows == [Row("v", 2)]


@pytest.mark.asyncio
async def test_a_write_cancelled_while_still_queued_is_never_appended_to_the_log(inside: Inside) -> None:
    future = FutureTicket(asyncio.get_running_loop())
    given_up = inside.store.begin_write([put("a")], future, deadline=float("inf"))
    assert given_up is not None
    given_up.done = True
    await write(inside, put("b"))
    assert [command.key for command in decode_batch(inside.replica.payloads[0]).commands] == ["b"]
    assert inside.store.pending == 0


@pytest.mark.asyncio
async def test_writes_beyond_the_request_count_or_byte_limit_are_refused_as_busy(
    inside: Inside, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(store_module, "REQUESTS_MAX", 2)
    outcomes = await asyncio.gather(*(write(inside, put(key)) for key in "abc"), return_exceptions=True)
    assert [isinstance(outcome, Busy) for outcome in outcomes] == [False, False, True]
    reads = await asyncio.gather(*(read(inside, key) for key in "abc"), return_exceptions=True)
    assert [isinstance(outcome, Busy) for outcome in reads] == [False, False, True]
    assert outcomes[2].retry_after_s == store_module.RETRY_AFTER_S
    monkeypatch.setattr(store_module, "WRITE_BYTES_MAX", 100)
    with pytest.raises(Busy):
        await write(inside, put("a", "v" * 100))
    assert inside.store.pending == 0


@pytest.mark.asyncio
@pytest.mark.parametrize(
    ("requests", "size_bytes", "free", "is_offered"),
    [
        pytest.param(store_module.REQUESTS_MAX - 1, store_module.WRITE_BYTES_MAX // 2, 1000, True, id="just room"),
        pytest.param(store_module.REQUESTS_MAX, 0, 1000, False, id="too many requests"),
        pytest.param(1, store_module.WRITE_BYTES_MAX // 2 + 1, 1000, False, id="too many bytes"),
        pytest.param(0, 0, 500, False, id="a nearly full disk"),
    ],
)
async def test_pipelined_requests_join_the_write_queue_only_while_it_would_not_refuse_them(
    inside: Inside, monkeypatch: pytest.MonkeyPatch, requests: int, size_bytes: int, free: int, is_offered: bool
) -> None:
    monkeypatch.setattr(disk_space, "CHECK_S", -1.0)
    monkeypatch.setattr(inside.store, "_writing", requests)
    monkeypatch.setattr(inside.store, "_writing_bytes", size_bytes)
    inside.storage.free = free
    assert inside.store.write_queue([put("a")], 1) is (inside.store if is_offered else None)


@pytest.mark.asyncio
@pytest.mark.parametrize(
    ("group", "role", "used_bytes", "is_offered"),
    [
        pytest.param(0, Role.LEADER, 0, True, id="any group"),
        pytest.param(1, Role.LEADER, 0, True, id="this group"),
        pytest.param(2, Role.LEADER, 0, False, id="another group"),
        pytest.param(1, Role.FOLLOWER, 0, False, id="a follower"),
        pytest.param(1, Role.LEADER, 1000, False, id="at the quota"),
    ],
)
async def test_pipelined_requests_join_the_write_queue_only_at_their_groups_leader_and_below_the_quota(
    inside: Inside, group: int, role: Role, used_bytes: int, is_offered: bool
) -> None:
    inside.replica.role = role
    inside.store.quota.follow(used_bytes, Limit(1000, "n1"))
    assert inside.store.write_queue([put("a")], group) is (inside.store if is_offered else None)


@pytest.mark.asyncio
async def test_a_batch_too_large_for_one_log_entry_is_refused(inside: Inside) -> None:
    with pytest.raises(TooLarge):
        await write(inside, *(put(f"k{number}", "v" * 1_000_000) for number in range(3)))
    assert inside.store.pending == 0


@pytest.mark.asyncio
@pytest.mark.parametrize(
    ("free", "takes"),
    [
        pytest.param(1000, "set delete both member", id="enough"),
        pytest.param(500, "delete member", id="nearly full"),
        pytest.param(100, "member", id="all but full"),
    ],
)
async def test_a_nearly_full_disk_still_accepts_deletes_membership_writes_and_reads(
    inside: Inside, monkeypatch: pytest.MonkeyPatch, free: int, takes: str
) -> None:
    """Deletes make room, and who belongs to the cluster has to be written. Reads go on whatever the disk says."""
    await write(inside, put("a"), put("b"))
    monkeypatch.setattr(disk_space, "CHECK_S", 0.0)
    monkeypatch.setattr(disk_space, "COPIES", 0)
    inside.storage.free = free
    requests = {
        "set": [put("c")],
        "delete": [Command(Op.DELETE, "a"), Command(Op.DELETE, "b")],
        "both": [Command(Op.DELETE, "a"), put("c")],
        "member": [put("\x00member/n4")],
    }
    for name, commands in requests.items():
        if name in takes.split():
            await write(inside, *commands)
        else:
            with pytest.raises(NoSpace) as refusal:
                await write(inside, *commands)
            assert refusal.value.outcome is Outcome.NOT_APPLIED
    assert (await read(inside, "d")).rows == [None]


@pytest.mark.asyncio
async def test_queued_writes_fail_as_not_applied_when_the_disk_becomes_full(inside: Inside) -> None:
    waiting = asyncio.ensure_future(write(inside, put("a")))
    await asyncio.sleep(0)
    inside.store.refuse(NoSpace("full"))
    with pytest.raises(NoSpace) as refusal:
        await waiting
    assert refusal.value.outcome is Outcome.NOT_APPLIED
    assert inside.store.pending == 0


@pytest.mark.parametrize("level", [Level.NONE, Level.WEAK, Level.LINEARIZABLE])
@pytest.mark.asyncio
async def test_a_read_with_min_index_is_served_only_once_that_index_is_applied(inside: Inside, level: Level) -> None:
    results = await write(inside, put("a"))
    assert (await read(inside, "a", level=level, min_index=results[0].revision)).index == 2
    with pytest.raises(Timeout, match="index 3") as late:
        await read(inside, "a", level=level, min_index=3, seconds=0.03)
    assert late.value.outcome is Outcome.NOT_APPLIED


@pytest.mark.parametrize(
    ("leader", "age_s", "fresh"),
    [(N2, 0.1, True), (N2, 0.6, False), (None, 0.1, True), (None, float("inf"), False)],
    ids=["healthy", "catching up", "its leader died just now", "never heard one"],
)
@pytest.mark.asyncio
async def test_a_read_with_a_freshness_limit_times_out_if_the_replica_is_too_stale(
    inside: Inside, leader: str | None, age_s: float, fresh: bool
) -> None:
    inside.replica.follow(leader)
    inside.replica.freshness.state_age_s = age_s
    inside.replica.freshness.current_at = inside.soon(-age_s)
    if fresh:
        assert (await read(inside, "a", level=Level.NONE, freshness_s=0.5)).rows == [None]
    else:
        with pytest.raises(Timeout, match=r"older than the 0\.5 s"):
            await read(inside, "a", level=Level.NONE, freshness_s=0.5)


@pytest.mark.asyncio
async def test_reads_with_a_staleness_limit_reuse_one_confirmation_from_the_leader(inside: Inside) -> None:
    inside.replica.follow(N2)
    for _ in range(3):
        await read(inside, "a", level=Level.NONE, freshness_s=1000)
    assert inside.replica.rounds == 1
    inside.replica.hold = True
    inside.pass_time(500)
    await read(inside, "a", level=Level.NONE, freshness_s=1000)
    await inside.turn()
    assert inside.replica.rounds == 2


@pytest.mark.parametrize(
    ("contact_s", "fresh"),
    [(0, False), (0.09, False), (900, True)],
    ids=["messages come late", "between two heartbeats", "leader froze"],
)
@pytest.mark.asyncio
async def test_a_read_with_a_staleness_limit_is_served_unconfirmed_only_if_the_leader_has_gone_silent(
    inside: Inside, contact_s: float, fresh: bool
) -> None:
    inside.clock.drift(0, 0.05)  # On a slow clock, a pause of this process does not look like silence.
    inside.replica.follow(N2)
    inside.replica.hold = True
    inside.replica.freshness.current_at = inside.replica.follower.heard_at = inside.soon(-contact_s)
    reading = inside.store.read(["a"], Level.NONE, deadline=inside.soon(0.02), freshness_s=1000)
    if fresh:
        assert (await reading).rows == [None]
    else:
        with pytest.raises(Timeout, match="older than"):
            await reading


@pytest.mark.asyncio
async def test_a_leader_confirmation_arriving_after_a_read_timed_out_is_used_for_the_next_read(inside: Inside) -> None:
    inside.replica.follow(N2)
    inside.replica.hold = True
    with pytest.raises(Timeout, match="older than"):
        await read(inside, "a", level=Level.NONE, seconds=0.02, freshness_s=1000)
    inside.replica.hold = False
    await inside.turn()
    inside.replica.hold = True
    assert (await read(inside, "a", level=Level.NONE, seconds=0.02, freshness_s=1000)).rows == [None]


@pytest.mark.asyncio
async def test_keys_expire_without_any_client_writes(inside: Inside) -> None:
    await write(inside, put("a", ttl_ms=100), put("b"))
    inside.pass_time(1.0)
    await inside.turn()
    await inside.turn()
    assert (await read(inside, "a", "b", level=Level.NONE)).rows == [None, Row("v", 2)]
    assert [command.op for command in decode_batch(inside.replica.payloads[-1]).commands] == [Op.CLOCK]
    turns, entries = inside.host.turns, len(inside.replica.payloads)
    for _ in range(10):
        await asyncio.sleep(0)
    assert (inside.host.turns, len(inside.replica.payloads)) == (turns, entries)


@pytest.mark.parametrize("step_ms", [3_600_000, -3_600_000])
@pytest.mark.asyncio
async def test_a_wall_clock_step_neither_shortens_nor_extends_a_ttl(inside: Inside, step_ms: int) -> None:
    repeated = put("order", "1", id="order-17")
    (first,) = await write(inside, repeated)
    await write(inside, put("a", ttl_ms=5000))
    inside.wall_ms += step_ms
    await write(inside, put("order", "2"), put("b", ttl_ms=5000))
    inside.pass_time(4.0)
    await write(inside, put("c"))
    assert None not in (await read(inside, "a", "b")).rows
    assert await write(inside, repeated) == [first]
    assert (await read(inside, "order")).rows[0].value == "2"
    inside.pass_time(1.1)
    await write(inside, put("c"))
    assert (await read(inside, "a", "b")).rows == [None, None]


@pytest.mark.asyncio
async def test_a_new_leader_counts_ttls_from_the_previous_leaders_clock_rather_than_its_own(inside: Inside) -> None:
    inside.replica.follow(N2)
    theirs_ms = inside.wall_ms + 86_400_000
    payload = encode_batch(Batch(theirs_ms, [put("a", ttl_ms=5000)]))
    inside.replica.last_index += 1
    inside.replica.machine.apply(inside.replica.last_index, payload)
    await inside.turn()
    inside.pass_time(4.0)
    inside.replica.role, inside.replica.leader = Role.LEADER, inside.replica.me
    await write(inside, put("b"))
    assert 4000 <= decode_batch(inside.replica.payloads[-1]).time_ms - theirs_ms < 5000
    assert (await read(inside, "a")).rows != [None]
    inside.pass_time(1.1)
    await write(inside, put("b"))
    assert (await read(inside, "a")).rows == [None]


@pytest.mark.asyncio
async def test_a_ttl_runs_down_only_while_there_is_a_leader(inside: Inside) -> None:
    await write(inside, put("a", ttl_ms=60_000))
    for is_kept in (True, True, False):
        inside.replica.follow(None)
        inside.pass_time(0.1)
        await inside.turn()
        inside.pass_time(3600.0)
        inside.replica.role, inside.replica.leader = Role.LEADER, inside.replica.me
        await inside.turn()
        inside.pass_time(21.0)
        await write(inside, put("b"))
        assert ((await read(inside, "a")).rows != [None]) == is_kept


@pytest.mark.asyncio
async def test_a_write_during_a_leadership_transfer_is_redirected_to_the_new_leader(
    inside: Inside, monkeypatch
) -> None:
    monkeypatch.setattr(store_module, "LEADER_WAIT_S", 60.0)
    inside.replica.hold = True
    request = asyncio.ensure_future(write(inside, put("a")))
    while not inside.replica.entries:
        await inside.turn()
    inside.replica.follow(None)
    inside.replica.refusal, inside.replica.hold = LeadershipLost("deposed", outcome=Outcome.NOT_APPLIED), False
    for _ in range(2):
        await inside.turn()
    assert not request.done()
    inside.replica.follow(N2)
    await inside.turn()
    with pytest.raises(NotLeader, match="n2 at"):
        await request
    assert inside.store.pending == 0


@pytest.mark.asyncio
async def test_the_leader_writes_the_time_to_the_log_only_while_a_key_has_a_pending_ttl(inside: Inside) -> None:
    await write(inside, put("b"))
    entries = len(inside.replica.payloads)
    inside.pass_time(3600.0)
    await inside.turn()
    await inside.turn()
    assert len(inside.replica.payloads) == entries, "nobody waits for the time"
    await write(inside, put("a", ttl_ms=86_400_000))
    inside.pass_time(3600.0)
    await inside.turn()
    await inside.turn()
    told = decode_batch(inside.replica.payloads[-1])
    assert [command.op for command in told.commands] == [Op.CLOCK]
    assert inside.replica.machine.clock_ms == told.time_ms >= inside.wall_ms + 7_200_000
    assert len(inside.replica.payloads) == entries + 2


@pytest.mark.asyncio
async def test_only_the_leader_sets_a_timer_for_the_next_key_expiry(inside: Inside) -> None:
    await write(inside, put("a", ttl_ms=100))
    assert 0.0 < inside.store.next_timer(inside.replica) - inside.clock.now() < 0.2
    inside.replica.follow(N2)
    await inside.turn()
    assert inside.store.next_timer(inside.replica) == float("inf")


@pytest.mark.asyncio
async def test_the_store_view_reports_node_leader_term_and_applied_index(inside: Inside) -> None:
    view = inside.store.view()
    assert (view.node, view.leader.id, view.term, view.applied_index) == ("n1", "n1", 3, 1)
    inside.replica.follow(None)
    await inside.turn()
    assert inside.store.view().leader is None


@pytest.mark.asyncio
@pytest.mark.parametrize(("term", "index"), [(3, 1), (3, 2), (4, 1), (4, 2)])
async def test_the_store_view_is_replaced_exactly_when_the_term_or_the_applied_index_changes(
    inside: Inside, term: int, index: int
) -> None:
    before = inside.store.view()
    inside.replica.term, inside.replica.last_index = term, index
    await inside.turn()
    view = inside.store.view()
    assert (view.term, view.applied_index) == (term, index)
    assert (view is before) is ((term, index) == (3, 1))


@pytest.mark.asyncio
async def test_the_value_size_limit_can_be_raised_by_a_cluster_setting(inside: Inside) -> None:
    large = "v" * (VALUE_BYTES_MAX + 1)
    with pytest.raises(TooLarge, match=f"the limit is {VALUE_BYTES_MAX} bytes"):
        await write(inside, put("a", large))
    await write(inside, put(settings.VALUE_BYTES_MAX_KEY, str(VALUE_BYTES_MAX + 1)))
    await write(inside, put("a", large))
    with pytest.raises(TooLarge, match=f"the limit is {VALUE_BYTES_MAX + 1} bytes"):
        await write(inside, put("a", large + "v"))


@pytest.mark.asyncio
async def test_commands_that_an_older_member_cannot_read_are_refused_until_the_upgrade(inside: Inside) -> None:
    for command in (command_of(Transaction([], [put("a")])), put("a", b"\xff")):
        with pytest.raises(UpgradePending, match="runs an older version"):
            await write(inside, command)
    await write(inside, put(features.KEY, str(features.LATEST)))
    await write(inside, put("a", b"\xff"))


@pytest.mark.asyncio
async def test_a_local_read_on_a_follower_waits_until_postponed_entries_are_applied(inside: Inside) -> None:
    inside.replica.follower.deferred_index = inside.replica.applied_index + 1
    reading = asyncio.ensure_future(read(inside, "a", level=Level.NONE))
    await asyncio.sleep(0)
    await write(inside, put("a"))
    assert (await reading).rows[0].value == "v"


@pytest.mark.asyncio
async def test_read_replies_suggest_reading_from_the_leader_only_while_the_leader_is_lightly_loaded(
    inside: Inside,
) -> None:
    async def invited(reads: int, writes: int = 0, **more: Any) -> set[bool]:
        writing = [write(inside, put("a")) for _ in range(writes)]
        replies = await asyncio.gather(*writing, *(read(inside, "a", **more) for _ in range(reads)))
        return {reply.invites for reply in replies[writes:]}

    assert await invited(invitations.REQUESTS_MAX + 1) == {False}
    assert await invited(1, writes=invitations.REQUESTS_MAX) == {False}
    assert await invited(invitations.REQUESTS_MAX) == {True}
    assert await invited(1, level=Level.NONE) == {False}
    inside.replica.follow(N2)
    assert await invited(1) == {False}

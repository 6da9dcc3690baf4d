"""Requests between two nodes, over a link that repeats each frame or loses it."""

import asyncio

import pytest

from dkv.errors import LeaderHint, LeadershipLost, NoLeader, NotLeader, Outcome, Timeout, TooLarge, Unimplemented
from dkv.raft.waiters import Waiters
from dkv.runtime.clock import MonotonicClock
from dkv.sharding.rpc import ANSWER_BYTES_MAX, Request, Rpc
from dkv.sharding.tasks import Tasks

pytestmark = pytest.mark.asyncio


class Zeros(Request, frozen=True):
    count: int


class Pair:
    def __init__(self):
        self.clock, self.copies, self.up, self.served = MonotonicClock(), 2, True, []
        self.nodes, self.sent = {}, []
        self.start("a", life=1)
        self.start("b", life=2)

    def start(self, name, life):
        waiters = Waiters(self.clock, asyncio.get_running_loop())
        self.nodes[name] = Rpc(name, life, self, waiters, Tasks(self.served.append), self.clock)
        self.nodes[name].serve(Zeros, self.zeros)

    async def zeros(self, request, deadline):
        self.served.append(request.count)
        if request.count < 0:
            raise NotLeader("Not here.", leader=LeaderHint("c", "c:1"))
        return bytes(request.count)

    def is_up(self, node):
        return self.up

    def send(self, node, frames):
        self.sent.append((node, frames))
        for _, body in frames[::-1] * self.copies:
            self.nodes[node].deliver("a" if node == "b" else "b", body)

    def ask(self, request, within_s=60):
        return self.nodes["a"].ask("b", request, bytes, self.clock.now() + within_s)


async def test_each_rpc_is_served_once_despite_duplicate_frames_and_gets_its_own_answer():
    pair = Pair()
    await pair.ask(Zeros(0))
    pair.served.clear()
    assert await asyncio.gather(*(pair.ask(Zeros(count)) for count in range(3))) == [b"", b"\0", b"\0\0"]
    assert pair.served == [2, 1, 0]


async def test_a_duplicate_request_is_not_executed_again_after_the_receiver_restarts():
    pair = Pair()
    await pair.ask(Zeros(1))
    pair.start("b", life=3)
    for node, frames in list(pair.sent):
        pair.send(node, frames)
    with pytest.raises(LeadershipLost) as unnoticed:
        await pair.ask(Zeros(2))
    assert unnoticed.value.outcome == "unknown"
    await pair.ask(Zeros(3))
    pair.start("b", life=4)
    pair.nodes["a"].lost("b")
    await pair.ask(Zeros(4))
    assert pair.served == [1, 3, 4]


async def test_no_request_is_sent_until_the_id_of_the_peers_current_process_is_known():
    pair = Pair()
    pair.copies = 0
    waiting = asyncio.ensure_future(pair.ask(Zeros(1)))
    with pytest.raises(Timeout) as late:
        await pair.ask(Zeros(1), within_s=0)
    pair.nodes["a"].lost("b")
    with pytest.raises(NoLeader) as cut:
        await waiting
    assert [each.value.outcome for each in (late, cut)] == ["not_applied"] * 2
    assert not any(b"Zeros" in body for _, frames in pair.sent for _, body in frames)


async def test_a_remote_error_reaches_the_caller_with_its_type_leader_hint_and_outcome():
    with pytest.raises(NotLeader, match="Not here") as caught:
        await Pair().ask(Zeros(-1))
    assert (caught.value.leader, caught.value.outcome) == (LeaderHint("c", "c:1"), Outcome.NOT_APPLIED)


async def test_garbage_unknown_requests_and_oversized_answers_do_not_stop_the_node():
    pair = Pair()
    pair.nodes["b"].deliver("a", b"\xc1garbage")
    with pytest.raises(Unimplemented):
        await pair.ask(Request())
    with pytest.raises(TooLarge):
        await pair.ask(Zeros(ANSWER_BYTES_MAX))
    assert pair.served == [ANSWER_BYTES_MAX]


async def test_a_failed_rpc_has_unknown_outcome_only_if_it_was_already_sent():
    pair = Pair()
    await pair.ask(Zeros(0))
    pair.copies = 0
    waiting = asyncio.ensure_future(pair.ask(Zeros(1)))
    with pytest.raises(Timeout) as late:
        await pair.ask(Zeros(1), within_s=0)
    pair.up = False
    pair.nodes["a"].lost("b")
    with pytest.raises(LeadershipLost) as cut:
        await waiting
    with pytest.raises(NoLeader) as unsent:
        await pair.ask(Zeros(1))
    assert [each.value.outcome for each in (late, cut, unsent)] == ["unknown", "unknown", "not_applied"]


async def held_bulk_request(pair):
    """Begin a request, and let the link deliver nothing for several of its timeouts."""
    await pair.ask(Zeros(0))
    pair.copies = 0
    pair.sent.clear()
    asking = asyncio.create_task(pair.nodes["a"].ask_for_bulk("b", Zeros(3), bytes, 0.02))
    async with asyncio.timeout(60):
        while len(pair.sent) < 3:
            await asyncio.wait([asking], timeout=0.01)
    pair.copies = 1
    return asking


async def test_a_bulk_request_succeeds_despite_a_delay_on_a_congested_link():
    pair = Pair()
    asking = await held_bulk_request(pair)
    for node, frames in list(pair.sent):
        pair.send(node, frames)
    assert await asking == bytes(3)


async def test_a_bulk_request_on_a_congested_link_times_out_at_its_deadline():
    pair = Pair()
    await pair.ask(Zeros(0))
    pair.copies = 0
    asking = pair.nodes["a"].ask_for_bulk("b", Zeros(3), bytes, 0.02, pair.clock.now() + 0.1)
    with pytest.raises(Timeout):
        await asyncio.wait_for(asking, 60)


async def test_an_unanswered_bulk_request_times_out_once_a_later_request_is_answered():
    with pytest.raises(Timeout, match="did not answer"):
        await (await held_bulk_request(Pair()))

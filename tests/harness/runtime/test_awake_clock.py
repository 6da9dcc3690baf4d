"""A testbed that was frozen with its nodes: the time is known, and no bound counts it."""

import asyncio
import select
import socket

import pytest
from dkv_harness.experiment import assumptions
from dkv_harness.runtime.awake_clock import BEAT_S, GAP_S, AwakeClock, is_heard

from tests.harness.virtual_time import run


def test_the_awake_clock_does_not_count_time_in_which_the_machine_was_frozen() -> None:
    machine_s = [100.0, 100.5, 101.5, 400.0, 400.5]
    times = iter(machine_s)
    clock = AwakeClock(lambda: next(times))
    told = [clock() for _ in machine_s[1:]]
    assert told == [100.5, 101.5, 101.5 + GAP_S, 102.0 + GAP_S]


def test_a_jump_of_the_clock_is_recorded_as_lost_time_exactly_once() -> None:
    async def body() -> None:
        jumped_s = 0.0
        loop = asyncio.get_running_loop()
        clock = AwakeClock(lambda: loop.time() + jumped_s)
        await asyncio.sleep(7.0)  # nobody looks, and nobody needs to
        beating = asyncio.create_task(clock.beat())
        await asyncio.sleep(5.0)
        assert clock.lost_s == 0.0
        before_s = clock()
        jumped_s = 23.0
        await asyncio.sleep(5.0)
        assert clock.lost_s == pytest.approx(23.0 - GAP_S, abs=0.2)
        assert clock() - before_s == pytest.approx(5.0 + GAP_S, abs=0.2)
        beating.cancel()

    run(body())


def test_waiting_for_socket_data_counts_poll_intervals_instead_of_elapsed_time(monkeypatch: pytest.MonkeyPatch) -> None:
    """However long a beat took: a process that stands still wakes up in the midst of one."""
    left = [[], [], [], [(0, select.POLLIN)]]

    class Poll:
        def register(self, *_: object) -> None: ...

        def poll(self, beat_ms: float) -> list[tuple[int, int]]:
            assert beat_ms == BEAT_S * 1000
            return left.pop(0)

    monkeypatch.setattr(select, "poll", Poll)
    ours, _ = pair = socket.socketpair()
    assert not is_heard(ours, 3 * BEAT_S)
    assert is_heard(ours, BEAT_S)
    for end in pair:
        end.close()


def test_waiting_for_socket_data_succeeds_when_data_arrives_or_the_peer_closes() -> None:
    ours, theirs = socket.socketpair()
    with ours:
        assert not is_heard(ours, BEAT_S)
        theirs.send(b"x")
        assert is_heard(ours, BEAT_S)
        assert ours.recv(1) == b"x"
        theirs.close()
        assert is_heard(ours, BEAT_S)


def test_a_machine_freeze_during_a_run_is_reported_with_its_duration() -> None:
    assert assumptions.awake(0.0).held
    assert not assumptions.awake(23.0).held
    assert "23.0 s" in assumptions.awake(23.0).sentence

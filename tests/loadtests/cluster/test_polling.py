"""How polls of the cluster are recorded, and what becomes of one when its test ends."""

from unittest.mock import Mock

import gevent
import pytest
from dkv_harness.load.counters.timeline import LEADS, STARTING, Condition, Poll
from gevent.event import Event
from gevent.pool import Group
from gevent.queue import Queue


@pytest.fixture
def polling(monkeypatch):
    monkeypatch.setenv("LOCUST_SKIP_MONKEY_PATCH", "1")
    from dkv_harness.load.cluster import polling

    return polling


def test_a_poll_in_progress_records_nothing_after_the_poller_is_killed(polling):
    begun, killed, ended = Event(), Event(), Event()
    timeline = Mock()

    def usage():
        begun.set()
        killed.wait()
        ended.set()

    poller = gevent.spawn(polling.usage, Mock(read=usage), timeline)
    assert begun.wait(10)
    poller.kill()
    killed.set()
    assert ended.wait(10)
    timeline.used.assert_not_called()


def test_the_error_of_a_poll_reaches_its_caller(polling):
    with pytest.raises(KeyError):
        polling.usage(Mock(read=Mock(side_effect=KeyError)), Mock())


@pytest.mark.parametrize("state", ["killed", "dead", "paused"])
def test_a_killed_or_paused_node_is_not_shown_as_leader_because_of_an_outdated_poll(polling, state):
    leads, harmed = Condition.of("n1", LEADS), Condition.of("n1", state)
    polls, noted, tasks = Queue(), Queue(), Group()
    cluster = Mock(poll=polls.get, harmed=list, is_calm=lambda: False)
    timeline = Mock(note_poll=lambda _, conditions, *more: noted.put(list(conditions)))

    def next_noted():
        while not noted.empty():
            noted.get()
        return noted.get()

    tasks.spawn(polling.conditions, cluster, timeline, int, tasks)
    try:
        polls.put(Poll([leads]))
        assert any(next_noted() == [leads] for _ in range(100))
        cluster.harmed = lambda: [harmed]
        assert next_noted() == [harmed]
        cluster.harmed = list
        assert next_noted() == ([] if state == "paused" else [Condition.of("n1", STARTING)])
        polls.put(Poll([leads]))  # This poll may have begun before the fault.
        polls.put(Poll([leads]))
        assert any(next_noted() == [leads] for _ in range(100))
    finally:
        tasks.kill()


@pytest.mark.parametrize("state", [STARTING, "stopped"])
@pytest.mark.parametrize("answers", [True, False])
def test_a_restarted_node_is_not_shown_as_down_because_of_an_outdated_poll(polling, state, answers):
    absent, stopping = Condition.of("n1", state), Condition("n2 stopping")
    polls, noted, tasks = Queue(), Queue(), Group()
    cluster = Mock(poll=polls.get, harmed=list, is_calm=lambda: False, answers={"n1": answers}.get)
    timeline = Mock(note_poll=lambda _, conditions, *more: noted.put(list(conditions)))

    def next_noted():
        while not noted.empty():
            noted.get()
        return noted.get()

    remaining = [] if answers else [absent]
    tasks.spawn(polling.conditions, cluster, timeline, int, tasks)
    try:
        polls.put(Poll([absent]))
        assert any(next_noted() == [absent] for _ in range(100))
        cluster.harmed = lambda: [stopping]
        assert next_noted() == [*remaining, stopping]
        cluster.harmed = list
        assert next_noted() == remaining
        polls.put(Poll([absent]))  # The node is restarted once more.
        assert any(next_noted() == [absent] for _ in range(100))
    finally:
        tasks.kill()

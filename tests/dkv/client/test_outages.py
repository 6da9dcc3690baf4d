"""A client warns once of each outage that lasts, and logs its end and its failed attempts."""

import logging
import threading

import pytest

from dkv.client import DkvError, Retry, Unreachable
from dkv.client.outages import FORGET_AFTER_S, Health, Outages, Subject
from tests.dkv.client.conftest import Answer

DOWN = Unreachable("n1 cannot be reached.")


class Scene:
    def __init__(self, caplog):
        caplog.set_level(logging.INFO, "dkv.client")
        self.now = 0.0
        self._caplog = caplog
        self._outages = Outages(lambda: self.now, threading.RLock())

    def open(self, subject=Subject.WATCH):
        health = Health(lambda: self._outages, subject)
        health.served()
        return health

    def fail_for(self, seconds, *healths):
        for _ in range(seconds):
            self.now += 1
            for health in healths:
                health.failed(DOWN)

    @property
    def levels(self):
        return [record.levelname for record in self._caplog.records]


@pytest.fixture
def scene(caplog):
    return Scene(caplog)


def test_each_outage_has_one_warning_that_counts_what_it_affects_and_one_message_at_its_end(scene, caplog):
    failing = [scene.open(), scene.open(), scene.open(Subject.MIRROR)]
    keys = [scene.open(Subject.KEY) for _ in range(4)]
    keys.pop().close()
    for _ in range(2):
        caplog.clear()
        scene.fail_for(100, *failing)
        for health in failing:
            assert scene.levels == ["WARNING"]
            health.served()
        assert caplog.messages == [
            "dkv: an outage has lasted 5 s, and may affect 2 watches, 1 mirror and 3 ephemeral keys. The client keeps "
            "trying. n1 cannot be reached.",
            "dkv: the outage is over after 99 s, and the cluster serves this client again.",
        ]


def test_the_warning_leaves_out_what_is_still_served(scene, caplog):
    refused, served = scene.open(), scene.open(Subject.MIRROR)
    for _ in range(10):
        scene.fail_for(1, refused)
        scene.now += 0.1
        served.served()
    assert "may affect 1 watch." in caplog.text


def test_short_failures_are_not_logged_even_if_they_overlap(scene):
    one, other = scene.open(), scene.open()
    for _ in range(10):
        scene.fail_for(2, one)
        other.failed(DOWN)
        one.served()
        one, other = other, one
    assert scene.levels == []


def test_closing_the_last_failing_watch_does_not_claim_that_the_cluster_serves_again(scene):
    watch = scene.open()
    scene.fail_for(10, watch)
    watch.close()
    assert scene.levels == ["WARNING"]


def test_a_watch_that_is_no_longer_read_does_not_hide_later_outages(scene):
    unread, mirror = scene.open(), scene.open(Subject.MIRROR)
    scene.fail_for(10, unread, mirror)
    scene.now += FORGET_AFTER_S
    mirror.served()
    scene.fail_for(10, mirror)
    assert scene.levels == ["WARNING", "INFO", "WARNING"]


def test_failed_attempts_are_logged_at_debug_with_their_node_and_reason(connect, node, dead_address, caplog):
    caplog.set_level(logging.DEBUG, "dkv.client")
    busy = {"error": "Too much.", "code": "BUSY", "retryable": True, "outcome": "not_applied"}
    node.script.insert(0, Answer(503, busy))
    assert connect(node.address)("get", "k") == "v"
    with pytest.raises(DkvError):
        connect(dead_address, retry=Retry(max_attempts=1))("get", "k")
    refused, unreachable = [each.getMessage() for each in caplog.records if each.name == "dkv.client"]
    assert f"failed at {node.address}: Too much." in refused
    assert f"failed at {dead_address}: " in unreachable
    assert {each.levelname for each in caplog.records} == {"DEBUG"}

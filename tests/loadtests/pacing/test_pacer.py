"""Which users the pacer adds for a warm-up, and which of them the warm-up waits for."""

from collections import Counter
from types import SimpleNamespace

import gevent
import pytest
from dkv_harness.load.counters.window import Window
from gevent.event import Event


@pytest.fixture
def load(monkeypatch):
    """A pacer with the classes Paced and Unpaced, whose ``on_start`` lasts until ``may_start`` is set."""
    monkeypatch.setenv("LOCUST_SKIP_MONKEY_PATCH", "1")
    from dkv_harness.load.pacing import pacer

    load = SimpleNamespace(started=Counter(), may_start=Event(), now_s=0.0)
    monkeypatch.setattr(pacer, "perf_counter", lambda: load.now_s)

    class Unpaced:
        take_turn = fixed_count = None

        def __init__(self, _):
            load.started[type(self).__name__] += 1

        def start(self, group):
            return group.spawn(self.run)

        def on_start(self):
            load.may_start.wait()

        def run(self):
            self.on_start()
            Event().wait()

    class Paced(Unpaced):
        def run(self):
            self.on_start()
            load.pacer.wait_until_due("Paced")

    runner = SimpleNamespace(user_count=0, user_classes_count={})
    classes = {"Paced": Paced, "Unpaced": Unpaced}
    environment = SimpleNamespace(user_classes_by_name=classes, runner=runner, stop_timeout=0)
    load.pacer = pacer.Pacer(environment, lambda: Window(0))
    yield load
    load.pacer.join()


def pass_a_second(load):
    for _ in range(10):  # Each step of a user's start takes one switch.
        gevent.sleep(0)
    load.now_s += 1


def test_the_pacer_starts_extra_users_only_for_classes_whose_rate_it_controls(load):
    load.may_start.set()
    for _ in range(2):
        load.pacer.provide({"Paced": 5, "Unpaced": 5})
        pass_a_second(load)
        assert load.started == {"Paced": 5, "Unpaced": 1}


@pytest.mark.parametrize("name", ["Paced", "Unpaced"])
def test_a_user_counts_as_starting_until_shortly_after_its_on_start_returns(load, name):
    load.pacer.provide({name: 5})
    pass_a_second(load)
    assert load.pacer.starting == 1
    load.may_start.set()
    pass_a_second(load)
    assert load.pacer.starting == 0

"""An instance on a scripted store, whose watch of the flags skips changes."""

from contextlib import nullcontext

import gevent
import pytest
from dkv_harness.load.fleet.shape import Shape
from dkv_harness.load.fleet.stores import Failed
from dkv_harness.runtime.shared_clock import CLOCK
from gevent.event import Event

SHAPE = Shape("load-fleet/", 10, 1, 0, 3, 0, 0, 2, 15)


class Skipping:
    """Delivers the changes 0 and 5, each when it is due. Its clock runs by that script."""

    def __init__(self, announces):
        self.announces, self.now_s, self.numbers, self.is_done = announces, 0.0, [0, 5], Event()

    def follow(self, prefix, on_open, on_change):
        on_open()
        while prefix == SHAPE.flags and self.numbers:
            number = self.numbers.pop(0)
            self.now_s = number + 1
            on_change(f"{prefix}flag", SHAPE.value_of(number, self.now_s), number + 1)
            if self.announces and self.numbers:
                self.now_s = 5.5
                raise Failed("COMPACTED")
        if prefix == SHAPE.flags:
            self.is_done.set()
        Event().wait()

    def registered(self, *_):
        return nullcontext(lambda: 1)

    def close(self):
        pass


@pytest.mark.parametrize(("announces", "codes"), [(True, ["COMPACTED"]), (False, ["EVENT_MISSED"] * 4)])
def test_skipped_changes_count_as_missed_unless_the_watch_reported_a_compaction(monkeypatch, announces, codes):
    monkeypatch.setenv("LOCUST_SKIP_MONKEY_PATCH", "1")
    from dkv_harness.load.fleet import instance

    store, reports = Skipping(announces), []
    monkeypatch.setattr(CLOCK, "now_s", lambda: store.now_s)
    monkeypatch.setattr(instance, "RETRY_S", 0)
    running = instance.Instance(SHAPE, store, reports.extend)
    with gevent.Timeout(30):
        store.is_done.wait()
        running.stop()
    assert [report.code for report in reports if report.name == "flag"] == ["", *codes, ""]

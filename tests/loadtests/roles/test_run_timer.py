"""The run time of a test from the page begins after its preparation."""

from types import SimpleNamespace

import pytest
from dkv_harness.load.roles import run_timer


@pytest.fixture
def clock(monkeypatch):
    clock = SimpleNamespace(now_s=0.0)
    monkeypatch.setattr(run_timer, "time", SimpleNamespace(monotonic=lambda: clock.now_s))
    monkeypatch.setattr(run_timer, "sleep", lambda _: setattr(clock, "now_s", clock.now_s + 1))
    return clock


@pytest.mark.parametrize(("is_of_page", "ends_s"), [(True, 34), (False, 31)])
def test_the_run_time_excludes_the_preparation_only_for_a_test_from_the_web_ui(clock, is_of_page, ends_s):
    timer = run_timer.RunTimer(SimpleNamespace(run_time=4))
    timer.is_of_page = is_of_page
    clock.now_s = 1  # The locustfile's listeners count, as they do without the page.
    with timer.preparing():
        clock.now_s = 31
        assert timer.is_over(timer.elapsed_s) is not is_of_page
    timer.wait_until_over()
    assert clock.now_s == ends_s


def test_a_web_ui_start_without_a_run_time_has_no_time_limit(clock):
    timer = run_timer.RunTimer(options := SimpleNamespace(run_time=4))
    timer.note_start_form(has_run_time=False)
    assert (timer.run_time_s, options.run_time) == (None, 4)
    clock.now_s = 10
    timer.note_edited_run_time()
    assert timer.run_time_s == 14

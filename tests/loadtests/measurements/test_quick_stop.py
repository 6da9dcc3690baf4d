"""Locust's own runner stops without a search through the modules."""

import inspect

import pytest


def test_a_stop_names_its_caller_and_looks_up_no_source(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setenv("LOCUST_SKIP_MONKEY_PATCH", "1")
    from dkv_harness.load.measurements import quick_stop
    from locust.env import Environment

    runner, looked_up = Environment().create_local_runner(), list[object]()
    quick_stop.install()
    with monkeypatch.context() as patch, caplog.at_level("DEBUG", "locust.runners"):
        patch.setattr(inspect, "getmodule", lambda *what: looked_up.append(what))
        runner.quit()
    assert (looked_up, "(called from " in caplog.text) == ([], True)

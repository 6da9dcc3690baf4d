"""A load shape in Locust's own runner, whose pauses between the ticks take no time."""

import gevent
import pytest


def test_a_shape_neither_ticks_nor_counts_while_its_test_is_prepared(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LOCUST_SKIP_MONKEY_PATCH", "1")
    from dkv_harness.load.pacing import choices
    from locust import LoadTestShape, User
    from locust.env import Environment

    steps, levels, sleep = list[str](), iter([(0, 9), (1, 9)]), gevent.sleep

    class Rising(LoadTestShape):
        def tick(self) -> tuple[int, float] | None:
            steps.append("tick")
            return next(levels, None)

        def reset_time(self) -> None:
            steps.append("reset")

    def prepare(**_: object) -> None:
        steps.append("preparing")
        for _turn in range(20):
            sleep(0.001)
        steps.append("prepared")

    monkeypatch.setattr(gevent, "sleep", lambda _: sleep(0.001))
    monkeypatch.setattr(choices, "TICK_S", 0)
    idle = type("Idle", (User,), {"tasks": [lambda _: sleep(3_600)]})
    environment = Environment(user_classes=[idle], shape_class=Rising())
    environment.events.test_start.add_listener(prepare)
    choices.hold_shape_at_start(runner := environment.create_local_runner())
    runner.start_shape()
    runner.shape_greenlet.join()
    runner.quit()
    assert steps == ["reset", "tick", "preparing", "prepared", "reset", "tick", "tick"]

"""Locust's own runner: a load shape whose pauses take no time, and who has stopped a test."""

import gevent
import pytest


@pytest.mark.slow
def test_a_load_shape_is_paused_during_test_preparation_and_then_restarts_from_zero(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("LOCUST_SKIP_MONKEY_PATCH", "1")
    from dkv_harness.load.patches import runners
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
    monkeypatch.setattr(runners, "TICK_S", 0)
    idle = type("Idle", (User,), {"tasks": [lambda _: sleep(3_600)]})
    environment = Environment(user_classes=[idle], shape_class=Rising())
    environment.events.test_start.add_listener(prepare)
    runners.hold_shape_at_start(runner := environment.create_local_runner())
    runner.start_shape()
    runner.shape_greenlet.join()
    runner.quit()
    assert steps == ["reset", "tick", "preparing", "prepared", "reset", "tick", "tick"]


@pytest.mark.parametrize(
    ("module", "code", "is_locustfile"),
    [
        ("locustfile", "runner.quit()", True),
        ("locustfile", "runner.stop()", True),
        ("locustfile", "gevent.spawn(runner.quit).join()", True),
        ("locust.main", "runner.quit()", False),
        ("dkv_harness.load", "runner.stop()", False),
    ],
)
@pytest.mark.slow
def test_a_stop_by_the_locustfile_is_distinguished_from_other_stops(
    monkeypatch, module: str, code: str, is_locustfile: bool
) -> None:
    monkeypatch.setenv("LOCUST_SKIP_MONKEY_PATCH", "1")
    from dkv_harness.load.patches import runners
    from locust.env import Environment

    runner = Environment().create_local_runner()
    found = []
    runner.environment.events.test_stopping.add_listener(lambda **_: found.append(runners.is_stopped_by_locustfile()))
    exec(code, {"__name__": module, "runner": runner, "gevent": gevent})
    runner.quit()
    assert found == [is_locustfile]

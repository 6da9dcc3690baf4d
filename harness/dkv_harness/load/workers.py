"""What a master tells its workers beyond Locust's own messages: their shares of a rate, and when to report at once."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from itertools import count
from time import monotonic
from typing import Any

import gevent

RATE, ASK, REPORT = "dkv_rate", "dkv_ask", "dkv_report"
ANSWER_S = 3.0
"""For all workers to report. Locust gives up on one that is silent for longer."""
POLL_S = 0.01


class Workers:
    """At the master. ``receive`` gets each report, as it gets those of Locust's own rhythm of three seconds."""

    def __init__(self, runner: Any, receive: Callable[..., None]) -> None:
        self._runner, self._receive = runner, receive
        self._questions = count()
        self._answered: dict[str, int] = {}
        self._shared: tuple[float, list[str]] | None = None
        runner.register_message(REPORT, self._hear)

    def _at_work(self) -> list[str]:
        return sorted(worker.id for worker in self._runner.clients.spawning + self._runner.clients.running)

    def share(self, rate_per_s: float, weights: Mapping[str, float]) -> bool:
        """Divide the rate among those at work, if it or they have changed. Returns whether there are any."""
        workers = self._at_work()
        if self._shared != (rate_per_s, workers):
            self._shared = (rate_per_s, workers)
            for place, worker in enumerate(workers):
                # Each begins one request later than the one before, so that together they send evenly.
                delay_s = place / rate_per_s if rate_per_s else 0
                told = {"rate_per_s": rate_per_s / len(workers), "weights": dict(weights), "delay_s": delay_s}
                self._runner.send_message(RATE, told, worker)
        return bool(workers)

    def collect(self) -> None:
        """Returns when all that the workers have measured so far is here."""
        question, until_s = next(self._questions), monotonic() + ANSWER_S
        asked = self._at_work()
        for worker in asked:
            self._runner.send_message(ASK, question, worker)
        while monotonic() < until_s and any(self._answered.get(worker, -1) < question for worker in asked):
            gevent.sleep(POLL_S)

    def _hear(self, msg: Any, **_: Any) -> None:
        self._receive(msg.data)
        if (question := msg.data.get("question")) is not None:
            self._answered[msg.node_id] = question


class Master:
    """At a worker. ``send`` puts its figures into a report; ``set_rate`` takes a rate and the weights of users."""

    def __init__(self, runner: Any, send: Callable[..., None], set_rate: Callable[..., object]) -> None:
        self._runner, self._send, self._set_rate = runner, send, set_rate
        self._delayed: Any = None
        runner.register_message(ASK, lambda msg, **_: self.report(msg.data))
        runner.register_message(RATE, self._take_rate)

    def report(self, question: int | None = None) -> None:
        data = {"question": question}
        self._send(data)
        self._runner.send_message(REPORT, data)

    def _take_rate(self, msg: Any, **_: Any) -> None:
        if self._delayed is not None:
            self._delayed.kill()
        self._delayed = gevent.spawn_later(
            msg.data["delay_s"], self._set_rate, msg.data["rate_per_s"], msg.data["weights"]
        )

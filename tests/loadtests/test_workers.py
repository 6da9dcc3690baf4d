"""How a master divides a rate among workers that come, fall silent and return."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest


def test_only_workers_that_can_send_have_a_share(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LOCUST_SKIP_MONKEY_PATCH", "1")
    from dkv_harness.load import workers

    orders, listeners = dict[str, float](), dict[str, Any]()
    runner = SimpleNamespace(
        clients=SimpleNamespace(spawning=[], running=[SimpleNamespace(id=name) for name in "ab"]),
        register_message=listeners.__setitem__,
        send_message=lambda _, told, worker: orders.update({worker: told["rate_per_s"]}),
    )
    master = workers.Workers(runner, lambda _: None)

    def ordered(now_s: float, **tests: str) -> dict[str, float]:
        monkeypatch.setattr(workers, "monotonic", lambda: now_s)
        for name, test in tests.items():
            listeners[workers.REPORT](SimpleNamespace(node_id=name, data={"ready": test}))
        orders.clear()
        master.share(100, {})
        return orders

    assert ordered(0, a="", b="") == {}
    assert ordered(1, a="first", b="") == {"a": 100}
    assert ordered(1.5, a="first", b="first") == {"a": 50, "b": 50}
    assert ordered(9) == {}, "if none is heard, it is the master that has stood still"
    assert ordered(10, a="first") == {"a": 100, "b": 0}
    assert ordered(11, a="first", b="first") == {"a": 50, "b": 50}
    assert ordered(12, a="first", b="second") == {"b": 50}, "a worker that began anew has forgotten its share"

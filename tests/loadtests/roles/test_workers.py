"""How a master divides a rate among workers that come, fall silent and return."""

import math
import signal
from types import SimpleNamespace
from typing import Any

import pytest

from tests.loadtests.ledgers import verdict_of


def test_the_rate_is_divided_only_among_workers_that_can_send(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LOCUST_SKIP_MONKEY_PATCH", "1")
    from dkv_harness.load.roles import workers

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


def test_users_are_redistributed_when_a_worker_disappears_and_when_it_returns(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LOCUST_SKIP_MONKEY_PATCH", "1")
    from dkv_harness.load.roles import workers

    clients, dealt = SimpleNamespace(ready=[], spawning=[], running=[]), list[int]()
    runner = SimpleNamespace(clients=clients, state="running", target_user_count=6, spawn_rate=6)
    runner.register_message, runner.start = lambda *_: None, lambda *_: dealt.append(len(clients.running))
    looks = iter(["ab", "ab", "a", "a", "ab", ""])

    def sleep(_: float) -> None:
        clients.running = [SimpleNamespace(id=name) for name in next(looks)]

    sleep(0)
    monkeypatch.setattr(workers, "gevent", SimpleNamespace(sleep=sleep))
    with pytest.raises(StopIteration):
        workers.Workers(runner, lambda _: None).follow()
    assert dealt == [1, 2]


def test_the_users_of_an_unresponsive_worker_are_counted_as_lost(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LOCUST_SKIP_MONKEY_PATCH", "1")
    from dkv_harness.load.counters.window import Window
    from dkv_harness.load.options.flags import Plan
    from dkv_harness.load.roles import workers

    a, b = (SimpleNamespace(id=name, user_count=5, heartbeat=3) for name in "ab")
    listeners = dict[str, Any]()
    runner = SimpleNamespace(
        clients=SimpleNamespace(running=[a, b]), register_message=listeners.__setitem__, target_user_count=10
    )
    master, found = workers.Workers(runner, lambda _: None), []
    for now_s, names in ((0, "ab"), (0.5, "a"), (2, "a"), (4, "a")):
        monkeypatch.setattr(workers, "monotonic", lambda now_s=now_s: now_s)
        for name in names:
            listeners[workers.REPORT](SimpleNamespace(node_id=name, data={}))
        master._give_up_silent()
        held = verdict_of(Plan(), Window(0), lost_users_s=master.lost_users_s).held
        found.append((master.lost_users_s, a.heartbeat, b.heartbeat, held))
    assert found == [(0, 3, 3, True), (0, 3, 3, True), (1, 3, -1, True), (2, 3, -1, False)]


@pytest.mark.parametrize(
    ("fate", "is_ending", "waited_s", "unfinished"),
    [("quits", True, 9, ""), ("running", True, 32, "a"), ("missing", True, 32, "a"), ("missing", False, 9, "")],
    ids=["is slow", "hangs", "is silent in on_stop", "was dead before"],
)
def test_the_master_waits_for_a_workers_final_report_or_lists_it_as_unfinished(
    monkeypatch: pytest.MonkeyPatch, fate: str, is_ending: bool, waited_s: int, unfinished: str
) -> None:
    monkeypatch.setenv("LOCUST_SKIP_MONKEY_PATCH", "1")
    from dkv_harness.load.roles import workers
    from locust.runners import WorkerNode, WorkerNodes

    def sleep_a_second(_: float) -> None:
        clock.now_s += 1
        if clock.now_s == 9:
            (clients.pop("a") if fate == "quits" else clients["a"]).state = fate

    clients, clock, listeners = WorkerNodes(), SimpleNamespace(now_s=0), dict[str, Any]()
    clients["a"] = WorkerNode("a", "running")
    runner = SimpleNamespace(clients=clients, register_message=listeners.__setitem__)
    runner.stop = runner.send_message = lambda *_, **__: None
    monkeypatch.setattr(workers, "monotonic", lambda: clock.now_s)
    monkeypatch.setattr(workers, "gevent", SimpleNamespace(sleep=sleep_a_second))
    master = workers.Workers(runner, lambda _: None)
    listeners[workers.REPORT](SimpleNamespace(node_id="a", data={"is_ending": is_ending}))
    master.dismiss(stop_timeout_s=2)
    assert (clock.now_s, master.unfinished()) == (waited_s, set(unfinished))


def test_a_master_that_quits_in_a_message_handler_still_receives_its_workers_reports(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("LOCUST_SKIP_MONKEY_PATCH", "1")
    from dkv_harness.load.roles import workers
    from gevent.pool import Group
    from locust.runners import WorkerNode, WorkerNodes

    def quit_upon_each_farewell() -> None:
        while clients:
            clients.popitem()
            master.quit(lambda: unheard.append(master.unfinished()))

    clients, unheard = WorkerNodes(), list[set[str]]()
    clients.update({name: WorkerNode(name, "running") for name in "abc"})
    runner = SimpleNamespace(clients=clients, client_listener=quit_upon_each_farewell, greenlet=Group())
    runner.stop = runner.send_message = runner.register_message = lambda *_, **__: None
    runner.environment = SimpleNamespace(stop_timeout=0)
    monkeypatch.setattr(workers, "ENDING_S_MAX", 1)
    master = workers.Workers(runner, lambda _: None)
    runner.greenlet.spawn(runner.client_listener).get()
    assert unheard == [set()]


def test_a_master_acknowledges_worker_reports_and_tells_the_workers_when_it_quits(monkeypatch) -> None:
    monkeypatch.setenv("LOCUST_SKIP_MONKEY_PATCH", "1")
    from dkv_harness.load.roles import workers
    from locust.runners import WorkerNodes

    sent, listeners = [], {}
    runner = SimpleNamespace(clients=WorkerNodes(), register_message=listeners.__setitem__, client_listener=object())
    runner.environment = SimpleNamespace(stop_timeout=0)
    runner.stop = lambda **_: None
    runner.send_message = lambda *message: sent.append(message)
    master = workers.Workers(runner, lambda _: None)
    for number in (None, 1):
        listeners[workers.REPORT](SimpleNamespace(node_id="a", data={"number": number}))
    master.quit(lambda: None)
    assert sent == [(workers.ACK, 1, "a"), (workers.QUITTING, None, "a"), ("quit",), (workers.ACK, math.inf, "a")]


@pytest.mark.parametrize(
    ("case", "acks_by_second", "waited_s"),
    [
        ("slow master", {2: 1, 4: 2}, 4),
        ("master that has quit", {3: math.inf}, 3),
        ("master that hangs", {2: 1}, 10),
        ("dead master", {}, 1),
        ("master without dkv", {}, 0),
        ("acknowledged before", {}, 0),
        ("fork", {}, 0),
        ("master in this process", {}, 1),
        ("SIGINT", {}, 1),
        ("SIGTERM", {}, 1),
    ],
)
def test_an_exiting_worker_waits_for_an_acknowledgement_only_if_one_can_still_arrive(
    monkeypatch, case, acks_by_second, waited_s
) -> None:
    monkeypatch.setenv("LOCUST_SKIP_MONKEY_PATCH", "1")
    from dkv_harness.load.roles import workers

    class Runner:
        master_port = 5557

        def __init__(self) -> None:
            self.custom_messages = {}
            self.register_message = self.custom_messages.__setitem__
            self.send_message = lambda *_: None

    def wait_a_second(*_: object) -> SimpleNamespace | None:
        clock.now_s += 1
        if case.startswith("SIG"):
            signal.raise_signal(signal.Signals[case])
        number = acks_by_second.get(clock.now_s)
        return number and SimpleNamespace(type=workers.ACK, data=number)

    runner, clock, at_exit = Runner(), SimpleNamespace(now_s=0), []
    monkeypatch.setattr(workers, "monotonic", lambda: clock.now_s)
    monkeypatch.setattr(workers, "atexit", SimpleNamespace(register=lambda *call: at_exit.extend(call)))
    states = {"dead master": {"SYN_SENT"}, "master in this process": {"LISTEN", "ESTABLISHED"}}
    monkeypatch.setattr(workers, "_tcp_states", lambda *_: states.get(case, {"ESTABLISHED"}))
    monkeypatch.setattr(workers.runners, "next_message", wait_a_second)
    workers.hear_briefings(runner)
    if case != "master without dkv":
        runner.custom_messages[workers.BRIEFING](SimpleNamespace(data=()))
    master = workers.Master(runner, lambda _: None, lambda *_: None)
    master.report_ending(is_over=False)
    master.report_ending(is_over=True)
    if case == "acknowledged before":
        runner.custom_messages[workers.ACK](SimpleNamespace(data=2))
    handler, pid = at_exit
    handler(pid + 1 if case == "fork" else pid)
    assert clock.now_s == waited_s

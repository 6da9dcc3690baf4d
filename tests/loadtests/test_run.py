"""One process's view: what a person changes in the web interface between two tests, and what workers send."""

import math
import os
import threading
import time
from argparse import ArgumentParser
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import MagicMock

import gevent
import pytest
from dkv_harness.load.clients.targets import OPEN, Access, Target, of_master
from dkv_harness.load.counters.timeline import Condition
from dkv_harness.load.options import flags
from dkv_harness.load.verdict.verdict import Cause
from dkv_harness.runtime import shared_clock
from dkv_harness.runtime.shared_clock import CLOCK
from gevent import GreenletExit
from gevent.event import Event

Make = Callable[..., Any]
OPTIONS = {
    "dkv_run_dir": "",
    "dkv_keys": 5,
    "dkv_zipf": 0.0,
    "dkv_value_size": 3,
    "dkv_think_time": 0.0,
    "dkv_timeout": 5.0,
    "dkv_system": "dkv",
    "dkv_nodes": 3,
    "json": False,
}


@pytest.fixture
def make(monkeypatch: pytest.MonkeyPatch) -> Iterator[Make]:
    """A ``Run`` of two nodes, which nobody asks for others; ``environment.told``: failures."""
    monkeypatch.setenv("LOCUST_SKIP_MONKEY_PATCH", "1")  # else its import replaces sockets and threads of all tests
    monkeypatch.setattr(CLOCK, "_pinned_origin_s", None)  # A run pins it, perhaps to a faked monotonic clock.
    from dkv_harness.load.run import attach
    from dkv_harness.load.users.user import KvUser
    from locust.env import Environment

    def new(host: str | None = "127.0.0.1:1,127.0.0.1:2", *users: Any, **options: Any) -> Any:
        given = SimpleNamespace(**OPTIONS | options)
        users = users or (type("Ours", (KvUser,), {}),)
        environment = Environment(user_classes=list(users), host=host, parsed_options=given)
        environment.told, environment.runner = [], SimpleNamespace(user_count=0)
        environment.events.request.add_listener(lambda exception, **_: environment.told.append(str(exception)))
        return attach(environment)

    made = list[Any]()
    yield lambda *given, **options: made.append(new(*given, **options)) or made[-1]
    for run in made:
        run.tasks.kill()  # Else its greenlets would ask these addresses as soon as a later test lets gevent run.


def test_host_and_flags_are_read_again_at_the_start_of_each_test(make: Make) -> None:
    run = make()
    assert (run.environment.host, run.value) == ("http://127.0.0.1:1", "vvv")
    run.begin()
    assert run.nodes.known == ("127.0.0.1:1", "127.0.0.1:2"), "the others are still known"
    run.environment.host, run.options.dkv_value_size = "127.0.0.1:3,127.0.0.1:4", 1
    run.begin()
    assert (run.nodes.known, run.value) == (("127.0.0.1:3", "127.0.0.1:4"), "v")


@pytest.mark.parametrize(
    ("host", "keys", "told"),
    [("nowhere", 5, "not the address"), ("", 0, "--dkv-keys 0: expected")],
)
def test_a_test_with_an_invalid_host_or_key_count_fails_before_any_load(
    make: Make, host: str, keys: int, told: str
) -> None:
    run = make()
    run.environment.host, run.options.dkv_keys = host, keys
    with pytest.raises(GreenletExit):
        run.begin()
    (failure,) = run.environment.told
    assert told in failure


@pytest.mark.parametrize(
    ("option", "value"),
    [("zipf", math.nan), ("zipf", -1.0), ("value_size", -1), ("think_time", math.inf), ("timeout", 0.0)],
)
def test_a_numeric_option_outside_its_range_is_refused(make: Make, option: str, value: float) -> None:
    run = make()
    setattr(run.options, f"dkv_{option}", value)
    with pytest.raises(GreenletExit):
        run.begin()
    (failure,) = run.environment.told
    assert failure.startswith(f"--dkv-{option.replace('_', '-')} {value}: expected a number from ")


@pytest.mark.parametrize("trouble", [None, "NO_LEADER"])
def test_keys_that_could_not_be_written_are_not_recorded_as_written(make: Make, trouble: str | None) -> None:
    run = make()
    run.cluster._write = lambda batches: trouble
    run._preload.prepare = lambda *_: run._preload.write(run.cluster, "", run.plan)
    run.begin()
    assert run._observer.record.observed.is_preloaded is (trouble is None)


def test_the_master_accepts_a_report_that_a_worker_sends_before_measuring_starts(make: Make) -> None:
    from dkv_harness.load.roles.coordinating import MasterRun
    from dkv_harness.load.roles.sending import WorkerRun

    environment = make().environment
    environment.runner = SimpleNamespace(register_message=lambda *_: None, user_count=0)
    worker, master, report = WorkerRun(environment), MasterRun(environment), dict[str, Any]()
    master.receive(report)
    worker.record("kv:get", 1.5, None)
    worker.send(report)
    master.receive(report)
    assert master.latencies.lines(1)[1].split()[:2] == ["kv:get", "1"]


@pytest.mark.parametrize(
    ("is_terminal", "ci", "nodes", "started"),
    [(True, "", None, [None]), (False, "true", 5, [5]), (False, "", None, []), (True, "true", None, [])],
)
def test_a_temporary_cluster_starts_only_in_an_interactive_session_or_with_the_dkv_nodes_flag(
    make: Make, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, is_terminal: bool, ci: str, nodes: int, started: list
) -> None:
    run, counts = make(), []

    def temporary(count: int | None, setup: object) -> Any:
        counts.append(count)
        return SimpleNamespace(target=Target(("127.0.0.1:7",), OPEN, "a temporary cluster"))

    monkeypatch.setattr("dkv_harness.load.cluster.dkv_cluster.Temporary", temporary)
    monkeypatch.setattr("atexit.register", lambda _: None)
    monkeypatch.setattr("sys.stdin", SimpleNamespace(isatty=lambda: is_terminal))
    for name, value in (("CI", ci), ("DKV_NODES", ""), ("DKV_RUN_DIR", str(tmp_path))):
        monkeypatch.setenv(name, value)
    run.environment.host, run.options.dkv_nodes = "", nodes
    with suppress(GreenletExit):
        run.begin()
    assert (counts, run.has_nodes) == (started, bool(started))


@pytest.mark.parametrize(
    ("options", "names"),
    [
        ({}, ["Usual"]),
        ({"user_classes": ["Usual", "Rare"]}, ["Usual", "Rare"]),
        ({"locustfile": "a/usual.py,a/rare.py"}, ["Usual", "Rare"]),
        ({"config_users": [[{"user_class_name": "Rare", "weight": 2}]]}, ["Usual", "Rare"]),
    ],
)
def test_opt_in_user_classes_run_only_if_selected_by_name_or_file(
    make: Make, options: dict[str, Any], names: list[str]
) -> None:
    from dkv_harness.load.pacing.choices import drop_unnamed_users

    users = [type("Usual", (), {}), type("Rare", (), {"only_by_name_or_file": "rare.py"})]
    drop_unnamed_users(SimpleNamespace(user_classes=users), SimpleNamespace(**options))
    assert [user.__name__ for user in users] == names


@pytest.mark.parametrize(
    ("page", "given", "is_ours", "proposed"),
    [
        (True, {}, True, (12, 6)),
        (True, {"spawn_rate": 2}, True, (12, 2)),
        (True, {"num_users": 3}, True, (3, None)),
        (True, {"autostart": True}, True, (None, None)),
        (True, {}, False, (None, None)),
        (False, {}, True, (None, None)),
    ],
)
def test_a_default_user_count_is_proposed_only_in_the_web_form(make, page, given, is_ours, proposed) -> None:
    from dkv_harness.load.pacing.choices import propose_users

    options = SimpleNamespace(**{"num_users": None, "spawn_rate": None} | given)
    users = [type("User", (), {"take_turn": None} if is_ours else {})]
    propose_users(SimpleNamespace(user_classes=users, web_ui=object() if page else None), options)
    assert (options.num_users, options.spawn_rate) == proposed


def test_a_paused_node_is_recorded_while_a_poll_is_still_waiting_for_it(make: Make) -> None:
    run = make()
    run.environment.runner, run.environment.web_ui = SimpleNamespace(user_count=0), object()
    run.cluster.poll = lambda: gevent.sleep(3_600)
    run.cluster.harmed = lambda: [Condition("n1 paused")]
    run.cluster.follow_health = lambda: None
    run.begin()
    with gevent.Timeout(60):
        while not run.timeline.spans:
            gevent.sleep(0.05)
    run.stopping()
    assert [span.condition.label for span in run.timeline.spans] == ["n1 paused"]


SHOP, NODE = "http://127.0.0.1:8", "http://127.0.0.1:1"


@pytest.mark.parametrize(
    ("flag", "own", "with_ours", "used"),
    [
        (SHOP, None, False, SHOP),
        ("127.0.0.1:8", None, False, "127.0.0.1:8"),
        ("127.0.0.1:8,127.0.0.1:9", None, False, "127.0.0.1:8,127.0.0.1:9"),
        (None, SHOP, False, SHOP),
        (None, None, False, NODE),
        (None, None, True, NODE),
        (None, "", False, ""),
        (None, SHOP, True, SHOP),
        (f"{NODE},127.0.0.1:2", SHOP, True, SHOP),
    ],
)
def test_a_custom_http_user_keeps_its_own_host(
    make: Make, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, flag: str, own: str, with_ours: bool, used: str
) -> None:
    from dkv_harness.load.users.user import KvUser
    from locust import HttpUser

    monkeypatch.setenv("DKV_RUN_DIR", str(tmp_path))
    monkeypatch.setenv("DKV_NODES", "127.0.0.1:1,127.0.0.1:2")
    shopper = type("Shopper", (HttpUser,), {"host": own})
    run = make(flag, shopper, *[type("Ours", (KvUser,), {})] * with_ours)
    run.prepare()
    user = object.__new__(shopper)
    user.host = run.environment.host or own  # As Locust's runners do.
    run.cluster.give_host(user)
    assert (user.host, run.cluster.url) == (used, NODE)


@pytest.mark.parametrize(
    ("options", "held"),
    [
        ({"run_time": 600}, False),
        ({"run_time": 1}, True),
        ({}, True),
        ({"run_time": 600, "dkv_require": ""}, True),
        ({"dkv_rate": "600s:1"}, False),
    ],
)
def test_a_load_test_with_a_requirement_fails_if_it_is_stopped_early(make: Make, options: dict, held: bool) -> None:
    run = make(**{"dkv_require": "failures=0"} | options)
    run.environment.runner = SimpleNamespace(exceptions={}, target_user_count=1, user_count=1)
    run.begin()
    run.record("kv:get", 1.5)
    run.end()
    run.decide()
    assert any("planned end" in line for line in run.verdict.missed) is not held
    assert run.environment.process_exit_code == run.verdict.exit_code


@pytest.mark.parametrize(("exception", "code"), [(TimeoutError(), "TimeoutError"), (Exception(), "FAILED")])
def test_an_exception_without_a_message_is_still_recorded_as_a_failure(
    make: Make, exception: Exception, code: str
) -> None:
    run = make()
    run.record("/cart", 1.5, exception)
    assert run.latencies.failures == {("/cart", code): 1}


def test_the_run_time_includes_the_time_spent_in_a_slow_start_listener(
    make: Make, monkeypatch: pytest.MonkeyPatch
) -> None:
    run, now_s = make(dkv_require="failures=0", run_time=600), [0.0]
    monkeypatch.setattr("time.monotonic", lambda: now_s[-1])
    run.environment.runner = SimpleNamespace(exceptions={}, user_count=1)
    run.environment.events.test_start._handlers.insert(-1, lambda: now_s.append(300))
    run.environment.events.test_start.fire()
    run.record("kv:get", 1.5)
    now_s.append(600)
    run.end()
    run.decide()
    assert run.verdict.reasons == []


@pytest.mark.parametrize(("resets", "causes"), [(False, {Cause.UNCOUNTED, Cause.FAILURES}), (True, set())])
def test_errors_logged_directly_in_locust_stats_fail_the_run_unless_the_stats_are_reset(
    make: Make, resets: bool, causes: set[Cause]
) -> None:
    run = make()
    run.environment.runner = SimpleNamespace(exceptions={}, user_count=1)
    run.begin()
    run.record("/cart", 1.5, "lost")
    for _ in range(2):
        run.environment.stats.log_error("GET", "/cart", "lost")
    if resets:
        run.environment.stats.reset_all()
    run.record("/cart", 1.5)
    run.end()
    run.decide()
    assert run.verdict.causes == causes


def test_a_statistics_reset_during_data_preparation_discards_earlier_failures(make: Make) -> None:
    run = make()
    run.starting()
    run.record("/old-cart", 1.5, "not found")
    run.environment.stats.reset_all()
    run.begin()
    assert run.latencies.failures == {}


def test_an_exception_in_one_load_test_does_not_fail_the_next_load_test(
    make: Make, monkeypatch: pytest.MonkeyPatch
) -> None:
    run, causes = make(), []
    run.environment.runner = SimpleNamespace(exceptions={}, user_count=1)
    monkeypatch.setattr("locust.log.unhandled_greenlet_exception", True)
    for _ in range(2):
        run.environment.events.test_start.fire()
        run.record("/cart", 1.5)
        run.end()
        run.report()
        causes.append(run.verdict.causes)
    assert causes == [{Cause.LISTENER_RAISED}, set()]


def test_the_measured_window_lasts_as_long_as_workers_are_sending(make: Make, monkeypatch: pytest.MonkeyPatch) -> None:
    from dkv_harness.load.roles.coordinating import MasterRun
    from dkv_harness.load.roles.sending import WorkerRun

    environment = make().environment
    environment.runner = SimpleNamespace(register_message=lambda *_: None, user_count=0)
    worker, master = WorkerRun(environment), MasterRun(environment)
    for now_s, worker.is_running in ((5, True), (9, False)):
        monkeypatch.setattr(CLOCK, "now_s", lambda now_s=now_s: now_s)
        worker.send(report := {})
        master.receive(report)
    assert master.window.ended_s == 5


@pytest.mark.parametrize("has_login", [False, True])
def test_a_host_typed_into_the_web_ui_gets_the_token_only_if_the_ui_has_a_login(
    make: Make, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, has_login: bool
) -> None:
    def tokens_of(host: str) -> set[str | None]:
        sent.clear()
        run.environment.host = run.options.host = host  # As Locust's page does.
        run.prepare()
        return {*sent, run.access.token, of_master(run.cluster.description, None, os.environ).access.token}

    sent = list[str | None]()
    (tmp_path / "token").write_text("open-sesame")
    monkeypatch.setenv("DKV_TOKEN_FILE", str(tmp_path / "token"))
    monkeypatch.setattr(Access, "get", lambda access, *_: sent.append(access.token) or {})
    run = make()
    run.environment.web_ui = SimpleNamespace(web_login=has_login)
    for typed in ("127.0.0.1:8", f"{NODE},{SHOP}"):
        assert tokens_of(typed) == {"open-sesame" if has_login else None}
        assert tokens_of("http://127.0.0.1:2") == {"open-sesame"}


def test_the_web_ui_refuses_to_set_a_proxy_for_dkv_users(make: Make) -> None:
    from dkv_harness.load.pages import page

    environment = make().environment
    (user,) = environment.user_classes
    environment.available_user_classes = {"Ours": user}
    environment.available_user_tasks = {"Ours": []}
    environment.runner = None
    web_ui = environment.create_web_ui(delayed_start=True)
    page.extend(web_ui, str, str, bool)
    for settings, status in (({"weight": 7}, 201), ({"proxy_host": "127.0.0.1"}, 403)):
        assert (
            web_ui.app.test_client().post("/user", json={"user_class_name": "Ours", **settings}).status_code == status
        )
    assert (user.weight, user.proxy_host) == (7, None)


def test_the_members_and_their_health_are_known_before_each_test(make: Make, monkeypatch: pytest.MonkeyPatch) -> None:
    def answer_readyz(node: str, *_: Any) -> Any:
        return SimpleNamespace(exchange=lambda *_: SimpleNamespace(status_code=200 * (node in alive)), close=int)

    def answer_nodes(_: Access, node: str, *__: Any) -> dict[str, Any]:
        assert node in alive
        return {"node": node, "members": [{"id": each, "rest": each} for each in members]}

    def used() -> set[str]:
        return {run.nodes.choose(time.monotonic(), at_leader=False) for _ in range(9)}

    a, b, c, d = (f"127.0.0.1:{port}" for port in (1, 2, 3, 4))
    members, alive = [a, b, c], {a, c}
    monkeypatch.setattr("dkv_harness.load.clients.health.Connection", answer_readyz)
    monkeypatch.setattr(Access, "get", answer_nodes)
    monkeypatch.setattr("dkv_harness.load.cluster.dkv_cluster.DkvCluster.key_count", lambda *_: None)
    run = make(a)
    assert (used(), run.cluster.url) == ({a, c}, f"http://{a}")
    members, alive = [a, b, d], {b, c}  # The first has died, the second is back, and a dead one has replaced the third.
    run.prepare()
    assert (used(), run.cluster.url) == ({b}, f"http://{b}")


@pytest.mark.parametrize("late", ["exception", "failure"])
def test_an_error_after_the_verdict_of_a_web_ui_test_still_sets_the_exit_code(
    make: Make, monkeypatch: pytest.MonkeyPatch, late: str
) -> None:
    run = make()
    run.environment.runner = SimpleNamespace(exceptions={}, user_count=1)
    run.begin()
    run.record("/cart", 1.5)
    run.end()
    run.report()
    assert run.verdict.held
    if late == "exception":
        monkeypatch.setattr("locust.log.unhandled_greenlet_exception", True)
    else:
        run.environment.stats.log_error("GET", "/cart", "lost")
    run.decide()
    assert run.environment.process_exit_code == (2 if late == "exception" else 1)


@pytest.mark.parametrize(("held_s", "resets"), [(0, [True, False]), (3_600, [True, True])])
def test_statistics_are_not_reset_again_after_the_user_count_has_been_steady(
    make: Make, monkeypatch: pytest.MonkeyPatch, held_s: float, resets: list[bool]
) -> None:
    monkeypatch.setattr("dkv_harness.load.roles.coordinating.HOLD_S", held_s)
    run, found = make(), []
    run._leaves_out_rise = True
    run.begin()
    for run.environment.runner.target_user_count in (5, 10):
        run.record("/cart", 1.5)
        run.spawned(run.environment.runner.target_user_count)
        found.append(not run.latencies.successes())
        for _ in range(3):
            gevent.sleep(0)
    assert found == resets


def test_a_run_still_starts_if_the_user_greenlet_that_created_it_is_killed(
    make: Make, monkeypatch: pytest.MonkeyPatch
) -> None:
    from dkv_harness.load import run as installing

    run, steps = make(), list[str]()
    del run.environment.dkv
    run.begin = lambda: (steps.append("asking"), gevent.sleep(0.01), steps.append("begun"))
    monkeypatch.setattr(installing, "attach", lambda environment: setattr(environment, "dkv", run) or run)
    first = gevent.spawn(installing.run_of, run.environment)
    while not steps:
        gevent.sleep(0)
    first.kill()
    assert (installing.run_of(run.environment), steps) == (run, ["asking", "begun"])


def test_a_load_test_fails_if_it_is_stopped_during_preparation(make: Make) -> None:
    run, is_preparing = make(), Event()
    run.prepare = lambda **_: (is_preparing.set(), gevent.sleep(3600))
    beginning = gevent.spawn(run.begin)
    assert is_preparing.wait(60)
    beginning.kill()
    run.decide()
    assert run.environment.process_exit_code == 1


def test_adding_users_during_events_does_not_reset_the_failure_count(make: Make) -> None:
    run = make()
    run._leaves_out_rise = True
    run.begin()
    run.plan = replace(run.plan, events=("kill leader",))
    for run.environment.runner.target_user_count in (5, 10):
        run.record("/cart", 1.5, "lost")
        run.spawned(run.environment.runner.target_user_count)
    assert run.latencies.failure_count() == 1


@pytest.mark.parametrize(("passed", "starts", "code"), [(0, False, None), (1, False, 0), (0, True, 1), (1, True, 1)])
def test_a_load_test_fails_if_a_listener_aborts_it_during_startup(
    make: Make, passed: int, starts: bool, code: int
) -> None:
    run = make()
    run.environment.runner = SimpleNamespace(exceptions={}, user_count=1)
    for _ in range(passed):
        run.begin()
        run.record("/cart", 1.5)
        run.end()
        run.report()
    if starts:
        run.starting()
    run.decide()
    assert run.environment.process_exit_code == code


def test_an_exception_during_the_start_of_a_test_keeps_locusts_exit_code(
    make: Make, monkeypatch: pytest.MonkeyPatch
) -> None:
    run = make()
    run.starting()
    monkeypatch.setattr("locust.log.unhandled_greenlet_exception", True)
    run.decide()
    assert run.environment.process_exit_code == 2


def test_the_preload_does_not_use_an_unresponsive_node(make: Make, monkeypatch: pytest.MonkeyPatch) -> None:
    run, client = make(), MagicMock()
    monkeypatch.setattr("dkv_harness.load.cluster.dkv_cluster.Client", client)
    run.health.checked("127.0.0.1:1", 0)
    run.health.checked("127.0.0.1:2", 200)
    run.cluster.fill("v")
    assert client.call_args.args[0] == ["127.0.0.1:2"]


@pytest.mark.parametrize("where", ["listener", "greenlet"])
def test_a_defect_of_dkv_is_not_blamed_on_the_locustfile(
    make: Make, monkeypatch: pytest.MonkeyPatch, where: str
) -> None:
    monkeypatch.setattr("dkv_harness.load.patches.raised.RAISED.has_defect", False)
    run = make(exit_code_on_error=0)
    run.environment.runner = SimpleNamespace(exceptions={}, user_count=1)
    run.begin()
    run.record("/cart", 1.5)
    if where == "listener":
        run.ledger.note = None
        run.environment.events.request.fire(name="/cart", response_time=1, exception=None)
    else:
        run.tasks.spawn(lambda: 1 / 0).join()
    run.end()
    run.decide()
    assert (run.verdict.causes, run.environment.process_exit_code) == ({Cause.DEFECT}, 1)


def test_killing_a_task_inside_a_threading_lock_is_not_reported_as_a_defect(make: Make) -> None:
    from gevent import GreenletExit

    def poll() -> None:
        lock = threading.Lock()
        with lock:
            lock.release()
            raise GreenletExit

    assert isinstance(make().tasks.spawn(poll).get(), GreenletExit)


def test_the_measured_window_excludes_the_start_and_stop_listeners_of_the_locustfile(
    make: Make, monkeypatch: pytest.MonkeyPatch
) -> None:
    def send_for_a_second() -> None:
        clock.now_s += 1
        run.record("/cart", 1.5)

    clock = SimpleNamespace(now_s=0)
    monkeypatch.setattr(CLOCK, "now_s", lambda: clock.now_s)
    run = make()
    hooks = run.environment.events
    for hook in (hooks.test_start, hooks.test_stopping, hooks.test_stop):
        hook.add_listener(send_for_a_second)
    hooks.test_start.fire()
    send_for_a_second()
    hooks.test_stopping.fire()
    hooks.test_stop.fire()
    assert (run.window.seconds, run.window.rate_per_s, run.latencies.successes()) == (1, 1, 4)


def test_the_host_attribute_of_a_key_value_user_class_selects_the_cluster(make: Make) -> None:
    from dkv_harness.load.users.user import KvUser

    user = type("Ours", (KvUser,), {"host": "127.0.0.1:1,127.0.0.1:2"})
    run = make(None, user)
    assert run.nodes.known == ("127.0.0.1:1", "127.0.0.1:2")
    user.host = "127.0.0.1:3,127.0.0.1:4"  # As a listener may.
    run.prepare()
    assert run.nodes.known == ("127.0.0.1:3", "127.0.0.1:4")
    run.environment.web_ui = SimpleNamespace(web_login=False)
    user.host = "127.0.0.1:5,127.0.0.1:6"
    run.prepare()
    assert run.nodes.known == ("127.0.0.1:3", "127.0.0.1:4"), "a visitor's host must not get the token"


def test_resetting_statistics_after_a_failed_test_clears_the_page_but_keeps_exit_code_1(make: Make) -> None:
    run = make()
    run.environment.runner = SimpleNamespace(exceptions={}, user_count=1)
    for _ in range(2):
        run.environment.events.test_start.fire()
        run.timeline.note_poll(CLOCK.now_s(), (), 1)
        run.record("/cart", 1.5, "lost")
        run.end()
        run.report()
        assert "FAILED" in run.section()
        run.environment.events.reset_stats.fire()
        assert run.section() == ""
    run.decide()
    assert run.environment.process_exit_code == 1


def test_the_node_table_omits_requests_made_after_the_measurement_ended(
    make: Make, capsys: pytest.CaptureFixture
) -> None:
    run = make()
    run.environment.runner = SimpleNamespace(exceptions={}, user_count=1)
    run.begin()
    run.record("kv:get", 1.5)
    run.timeline.shares.answered("127.0.0.1:1", CLOCK.now_s())
    run.collect()
    run.ledger.freeze()
    run.timeline.shares.answered("127.0.0.1:2", CLOCK.now_s())
    run.end()
    run.decide()
    run.report()
    assert "127.0.0.1:2 0 0.0%" in " ".join(capsys.readouterr().out.split())


def test_a_machine_suspend_causes_a_warning_and_is_excluded_from_the_duration(
    make: Make, monkeypatch: pytest.MonkeyPatch
) -> None:
    run = make()
    run.environment.runner = SimpleNamespace(exceptions={}, user_count=1)
    run.begin()
    run.record("/cart", 1.5)
    for module, name in ((time, "time"), (shared_clock, "boot_time")):
        clock = getattr(module, name)
        monkeypatch.setattr(module, name, lambda clock=clock: clock() + 7_200)
    run.end()
    run.decide()
    assert (run.verdict.held, run.window.seconds < 600) == (True, True)
    assert any(warning.startswith("the machine slept for 7,200 s") for warning in run.verdict.warnings)


@pytest.mark.parametrize(
    ("words", "share", "why_not"),
    [([], 0.1, "only if --dkv-keys is given"), (["--dkv-keys=10000"], 0.84, ""), (["--dkv-keys=10000"], 0.85, "85%")],
)
def test_a_large_data_set_is_preloaded_only_on_request_and_if_it_fits_the_quota(
    make: Make, words: list, share: float, why_not: str
) -> None:
    from dkv_harness.load.cluster.preload import Preload

    flags.add_flags(parser := ArgumentParser())
    cluster = MagicMock(quota_bytes=lambda: 1e9, quota_share_after=lambda *_: share)
    preload = Preload(parser.parse_args(words), print)
    preload.write_if_fitting(cluster, "", flags.Plan(value_bytes=20_000))
    assert (cluster.fill.called, why_not in preload.why_not) == (not why_not, True)


@pytest.mark.parametrize(
    ("words", "is_testbed", "is_kv_user", "is_filled", "counted"),
    [
        (["--dkv-keys=10k"], True, True, True, 9),
        ([], True, True, False, None),
        (["--dkv-keys=10k"], False, True, False, 9),
        (["--dkv-keys=10k"], True, False, False, None),
    ],
)
def test_explicitly_given_keys_are_preloaded_for_custom_users_on_a_testbed(
    make: Make, words, is_testbed, is_kv_user, is_filled, counted
):
    from dkv_harness.load.cluster.preload import Preload

    flags.add_flags(parser := ArgumentParser())
    cluster = MagicMock(run_dir=is_testbed or None, quota_bytes=lambda: 1e9)
    cluster.key_count = lambda prefix="": 9 if prefix else None  # As with a token for that prefix alone.
    environment = SimpleNamespace(host="", user_classes=[type("Mine", (), {})])
    preload = Preload(parser.parse_args(words), print)
    preload.prepare(cluster, environment, flags.Plan(has_our_users=is_kv_user))
    assert (cluster.fill.called, preload.is_done) == (is_filled, is_filled)
    assert (preload.counted_keys, preload.stored_keys) == (counted, None)
    assert bool(preload.why_not) is not is_testbed


def test_keys_are_not_counted_if_no_node_is_ready(make: Make, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("dkv_harness.load.cluster.dkv_cluster.Client", client := MagicMock())
    assert make().cluster.key_count() is None
    assert not client.called


def test_users_that_stop_early_are_recorded_in_the_observed_load(make: Make) -> None:
    from dkv_harness.load.counters.ledger import Users

    run = make(run_time=600)
    run.environment.runner = SimpleNamespace(exceptions={}, user_count=3, target_user_count=5)
    run.begin()
    run.record("kv:get", 1.5)
    run.end()
    run.ledger.users[""] = Users(stopped_s=run.window.ended_s - 9)
    run.decide()
    load = run.verdict.result.load
    assert (load.asked.users, load.observed.users, load.observed.idle_s) == (5, 3, pytest.approx(9))


def test_a_worker_quits_when_the_masters_heartbeat_stops(make: Make, monkeypatch: pytest.MonkeyPatch) -> None:
    from dkv_harness.load.roles import workers

    monkeypatch.setattr(workers, "MASTER_HEARTBEAT_TIMEOUT", 0.01)
    has_quit = Event()
    runner = MagicMock(last_heartbeat_timestamp=time.time(), quit=has_quit.set)
    workers.Master(runner, print, print).time_heartbeat()
    assert runner.last_heartbeat_timestamp is None
    assert has_quit.wait(60)

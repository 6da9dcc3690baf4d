"""Verdicts on an application that is a formula: it hangs, fails or slows, wholly or in part, briefly or for good."""

from __future__ import annotations

import json
import math
from collections.abc import Callable
from dataclasses import replace
from itertools import product

import pytest
from dkv_harness.cluster.acts import Act
from dkv_harness.experiment.event_list import Event
from dkv_harness.load.events.by_hand import Seen, disturbed
from dkv_harness.load.measurements.ledger import NAMES_MAX, OTHERS, Ledger, Users, Wait
from dkv_harness.load.measurements.requirement import parse_requirement
from dkv_harness.load.options.flags import Plan
from dkv_harness.load.verdict.judging import Happened, judge
from dkv_harness.load.verdict.verdict import Cause, Reason, Verdict
from dkv_harness.measures.event_costs import EventWindow

END_S, USUAL = 12, (0.01, "")
ROUTES = (("GET", "look"), ("POST", "buy"), ("POST", "rate"))
RESTART = Happened([EventWindow("quiet", 1, 1, 4.75), EventWindow("restart n1", 4.75, 5, 11)], 4.75, 6)
EVENTS = {"none": Happened(), "listed": RESTART, "by hand": RESTART, "without rows": replace(RESTART, windows=())}
Application = Callable[[str, float], tuple[float, str]]
"""A request's name and beginning → how long it takes, and the code of its failure."""


def plan_of(required: str = "", events: str = "none") -> Plan:
    return Plan(terms=parse_requirement(required) if required else (), events=(Event("add"),) * (events == "listed"))


def loaded(application: Application, plan: Plan, *, by_workers: bool = False, wait_s: float = 0.1) -> Ledger:
    """One user for each route, until END_S."""
    ledgers, ended = [Ledger(0) for _ in range(4)], []
    for ledger in ledgers:
        ledger.require(plan.terms)
        ledger.keeps_requests, ledger.window.ended_s = True, END_S
    for number, (method, name) in enumerate(ROUTES, 1):
        now_s, process = 0.0, number * by_workers
        while now_s < END_S:
            took_s, code = application(name, now_s)
            if now_s + took_s > END_S:
                ledgers[process].users[name] = Users([Wait(now_s, END_S - now_s, method, name)])
            else:
                ended.append((process, now_s + took_s, took_s, method, name, code))
            now_s += took_s + wait_s
    for process, *request in sorted(ended):
        ledgers[process].note(*request)
    for worker in ledgers[1:] * 2:
        ledgers[0].add(json.loads(json.dumps(worker.take())))
    return ledgers[0]


def misbehaving(how: str, routes: str = "buy", until_s: float = math.inf, from_s: float = 5) -> Application:
    def application(name: str, at_s: float) -> tuple[float, str]:
        if routes not in ("all", name) or not from_s <= at_s < until_s:
            return USUAL
        return {"hangs": (until_s - at_s, ""), "fails": (0.01, "HTTP_500"), "slows": (2.5, "")}[how]

    return application


def verdict(application: Application, required: str = "", events: str = "none", **load: float) -> Verdict:
    plan = plan_of(required, events)
    return judge(loaded(application, plan, **load), EVENTS[events], plan)


@pytest.mark.parametrize("events", EVENTS)
@pytest.mark.parametrize("until_s", [8, math.inf], ids=["briefly", "for good"])
@pytest.mark.parametrize("how", ["hangs", "fails", "slows"])
def test_each_misbehaviour_with_each_kind_of_test(how: str, until_s: float, events: str) -> None:
    without_terms = {
        ("hangs", math.inf): ({Cause.FAILURES}, {Cause.NO_RECOVERY}),
        ("fails", math.inf): ({Cause.FAILURES}, {Cause.NO_RECOVERY}),
        ("fails", 8): ({Cause.FAILURES}, set()),
    }.get((how, until_s), (set(), set()))[events != "none"]
    wanted = {"": without_terms, "max<1s,failures=0": {Cause.TERM}, "max<8s,failures<70%": set()}
    for routes, by_workers in product(("all", "buy"), (False, True)):
        application = misbehaving(how, routes, until_s)
        assert {terms: verdict(application, terms, events, by_workers=by_workers).causes for terms in wanted} == wanted


def test_an_open_request_counts_with_its_age_and_is_no_success() -> None:
    found = verdict(misbehaving("hangs"), "write-stall<1s,buy.max<1s,events.p99<1s,read-stall<1s", "listed")
    assert found.window.latencies.failures == {("buy", "UNANSWERED"): 1}
    assert [found.findings[at].value for at in (0, 1, 3)] == pytest.approx([6.94, 6.94, 0.01], abs=0.01)
    assert found.window.latencies.successes("buy") == 46


@pytest.mark.parametrize("events", EVENTS)
@pytest.mark.parametrize("took_s", [0.5, 3.1, 6.5])
def test_a_request_that_is_merely_under_way_is_no_failure(took_s: float, events: str) -> None:
    assert verdict(lambda name, _: (took_s, "") if name == "buy" else USUAL, "failures=0", events).reasons == []


@pytest.mark.parametrize("how", ["hangs", "fails"])
@pytest.mark.parametrize("events", EVENTS)
def test_no_event_excuses_what_came_before_it(how: str, events: str) -> None:
    assert Cause.FAILURES in verdict(misbehaving(how, from_s=0), "", events).causes


@pytest.mark.parametrize("how", ["hangs", "fails"])
def test_failures_may_last_as_long_as_a_fault_does(how: str) -> None:
    assert judge(loaded(misbehaving(how), Plan()), replace(RESTART, whole_s=math.inf), Plan()).reasons == []


@pytest.mark.parametrize(("every_s", "wait_s"), [(0.3, 0.1), (1.6, 0.1), (0.1, 4)])
def test_failures_last_although_they_are_rare(every_s: float, wait_s: float) -> None:
    def application(name: str, at_s: float) -> tuple[float, str]:
        return (0.01, "HTTP_500") if name == "buy" and at_s > 5 and at_s % every_s < 0.11 else USUAL

    assert verdict(application, "", "listed", wait_s=wait_s).causes == {Cause.NO_RECOVERY}


@pytest.mark.parametrize("events", EVENTS)
@pytest.mark.parametrize(("required", "held"), [("buy.failures<70%", True), ("rate.failures<70%", False)])
def test_a_term_allows_only_the_failures_that_it_names(required: str, held: bool, events: str) -> None:
    assert verdict(misbehaving("fails"), required, events).held is held


@pytest.mark.parametrize(
    ("requests", "held"),
    [
        ([(2, "pay", ""), (9, "pay", "HTTP_500")], False),
        ([(2, "pay", ""), (9, "pay", "HTTP_500"), (9.1, "pay", "")], True),
        ([(2, "pay", ""), (6.5, "pay", "HTTP_500")], True),
        ([(2, "pay", ""), (9, "pay", "HTTP_500"), (9, "buy", "HTTP_500")], True),
        ([(9, "/cart/4711", "HTTP_500")], True),
    ],
)
def test_the_successes_of_other_routes_do_not_show_that_a_rare_one_has_recovered(requests: list, held: bool) -> None:
    ledger, worker = loaded(lambda *_: USUAL, Plan()), Ledger(0)
    for at_s, name, code in requests:
        worker.note(at_s, 0.01, "POST", name, code)
    ledger.add(json.loads(json.dumps(worker.take())))
    assert judge(ledger, RESTART, Plan()).held is held


def test_a_term_judges_all_requests_that_its_name_fits() -> None:
    ledger, plan = Ledger(0), plan_of("get.failures<2")
    ledger.require(plan.terms)
    for name, code in product(("get", "kv:get"), ("", "TIMEOUT")):
        ledger.note(1, 0.01, "GET", name, code)
    assert judge(ledger, Happened(), plan).causes == {Cause.TERM}
    assert [line.split()[:2] for line in ledger.window.latencies.lines(1)[1:3]] == [["get", "1"], ["kv:get", "1"]]


@pytest.mark.parametrize(("required", "held"), [("", True), ("failures=0,max<1s,slow=0%", True), ("stall<9s", False)])
def test_silence_counts_for_stalls_alone(required: str, held: bool) -> None:
    ledger = loaded(lambda *_: USUAL, Plan())
    ledger.users["other"] = Users(silent=[Wait(2, 10, "grpc", "ping")])
    assert judge(ledger, RESTART, plan_of(required, "listed")).held is held


@pytest.mark.parametrize(("stopped_s", "causes"), [(3, {Cause.USERS_STOPPED}), (6, set())])
def test_users_that_have_stopped_wait_for_nothing(stopped_s: int, causes: set[Cause]) -> None:
    ledger = Ledger(0)
    ledger.keeps_requests, ledger.users["only"] = True, Users(stopped_s=stopped_s)
    for tenth in range(stopped_s * 10):
        ledger.note(tenth / 10, 0.01, "GET", "look", "")
    assert judge(ledger, RESTART, plan_of("stall<1s", "listed")).causes == causes


@pytest.mark.parametrize(
    ("name", "spelled"),
    [
        *((name, name) for name in ("buy", "get", "Log in", "/a.json", "/a?b=1&c<2", "v1.p99", "größe", "kv:set")),
        *((name, f'"{name}"') for name in ("a,b", "events", "3")),
        ("kv:get", "get"),
        ("/cart/0", "PUT /cart/0"),
    ],
)
def test_a_term_names_any_request_among_very_many(name: str, spelled: str) -> None:
    ledger, plan = Ledger(0), plan_of(f"{spelled}.p99.9<5ms,{spelled}.failures=0")
    ledger.require(plan.terms)
    for number in range(1_500):
        ledger.note(1, 1, "GET", f"/cart/{number}", "")
    ledger.note(1, 0.002, "PUT", name, "")
    assert [finding.value for finding in judge(ledger, Happened(), plan).findings] == [2, 0]
    assert ledger.window.latencies.successes(OTHERS) == 1_500 - NAMES_MAX
    assert len(ledger.take()["counts"]) == NAMES_MAX + 2


@pytest.mark.parametrize(
    ("causes", "code"), [([Cause.LISTENER_RAISED], 2), ([Cause.NO_LOAD], 1), ([Cause.LISTENER_RAISED, Cause.CRASH], 1)]
)
def test_the_exit_code_follows_from_the_causes(causes: list[Cause], code: int) -> None:
    assert judge(Ledger(0), Happened(troubles=[Reason(cause, "") for cause in causes]), Plan()).exit_code == code


@pytest.mark.parametrize(
    ("done", "whole_s"),
    [
        ("kill n1", math.inf),
        ("kill n1; start n2", math.inf),
        ("kill n1; start n1", 4.5),
        ("kill n1; remove n1", 2.5),
        ("remove n1; stop n1", 2.5),
        ("remove n1; stop n2", math.inf),
        ("pause n1; kill n1; start n1", 5.5),
        ("isolate n1; transfer n2", math.inf),
        ("isolate n1; heal", 2.5),
        ("isolate n1; add; add; heal", math.inf),
    ],
)
def test_the_cluster_is_whole_if_each_fault_ended_before_the_load_did(done: str, whole_s: float) -> None:
    commands = enumerate(map(str.split, done.split(";")), 1)
    acts = [Act(verb, tuple(nodes), at_s, at_s + 0.5, verb, at_s, 1) for at_s, (verb, *nodes) in commands]
    assert disturbed(Seen(acts=acts), (), 0, 3.9) == (0.75, whole_s)


@pytest.mark.parametrize("routes", ["all", "buy"])
@pytest.mark.parametrize("events", ["listed", "by hand"])
def test_an_application_that_hangs_for_good_never_recovers(routes: str, events: str) -> None:
    found = verdict(misbehaving("hangs", routes), "recovery<2s,failures<5%", events)
    assert (found.causes, [row.recovery_ms for row in found.costs]) == ({Cause.TERM}, [None, math.inf])

"""Verdicts on an application that is a formula: it hangs, fails or slows, wholly or in part, briefly or for good."""

import json
import math
from argparse import Namespace
from collections.abc import Callable
from dataclasses import replace
from itertools import product

import pytest
from dkv_harness.cluster.acts import Act
from dkv_harness.load.counters.ledger import NAMES_MAX, OTHERS, Ledger, Users, Wait
from dkv_harness.load.counters.timeline import LEADERLESS, Condition, Span
from dkv_harness.load.counters.window import STREAMS
from dkv_harness.load.events.by_hand import Seen, disturbed
from dkv_harness.load.options import flags
from dkv_harness.load.options.flags import Plan
from dkv_harness.load.verdict.failures import Disturbances
from dkv_harness.load.verdict.judging import Happened, judge
from dkv_harness.load.verdict.verdict import Cause, Reason, Verdict

from tests.loadtests.verdict.plans import RESTART, plan_of

END_S, USUAL = 12, (0.01, "")
ROUTES = (("GET", "look"), ("POST", "buy"), ("POST", "rate"))
EVENTS = {"none": Happened(), "listed": RESTART, "by hand": RESTART, "without rows": replace(RESTART, windows=())}
Application = Callable[[str, float], tuple[float, str]]
"""A request's name and beginning → how long it takes, and the code of its failure."""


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
@pytest.mark.slow
def test_each_application_fault_gives_the_expected_verdict_for_each_kind_of_requirement(
    how: str, until_s: float, events: str
) -> None:
    without_terms = {
        ("hangs", math.inf): ({Cause.FAILURES}, {Cause.NO_RECOVERY}),
        ("fails", math.inf): ({Cause.FAILURES}, {Cause.NO_RECOVERY}),
        ("fails", 8): ({Cause.FAILURES}, set()),
    }.get((how, until_s), (set(), set()))[events != "none"]
    wanted = {"": without_terms, "max<1s,failures=0": {Cause.TERM}, "max<8s,failures<70%": set()}
    for routes, by_workers in product(("all", "buy"), (False, True)):
        application = misbehaving(how, routes, until_s)
        assert {terms: verdict(application, terms, events, by_workers=by_workers).causes for terms in wanted} == wanted


def test_an_unanswered_request_counts_as_a_failure_with_the_time_waited_as_its_latency() -> None:
    found = verdict(misbehaving("hangs"), "write-stall<1s,buy.max<1s,events.p99<1s,read-stall<1s", "listed")
    assert found.window.latencies.failures == {("buy", "UNANSWERED"): 1}
    assert [found.findings[at].value for at in (0, 1, 3)] == pytest.approx([6.94, 6.94, 0.01], abs=0.01)
    assert found.window.latencies.successes("buy") == 46


@pytest.mark.parametrize("events", EVENTS)
@pytest.mark.parametrize("took_s", [0.5, 3.1, 6.5])
def test_a_request_that_is_still_in_flight_at_the_end_is_not_a_failure(took_s: float, events: str) -> None:
    assert verdict(lambda name, _: (took_s, "") if name == "buy" else USUAL, "failures=0", events).reasons == []


@pytest.mark.parametrize("how", ["hangs", "fails"])
@pytest.mark.parametrize("events", EVENTS)
def test_an_event_does_not_excuse_failures_that_began_before_it(how: str, events: str) -> None:
    assert Cause.FAILURES in verdict(misbehaving(how, from_s=0), "", events).causes


@pytest.mark.parametrize("how", ["hangs", "fails"])
@pytest.mark.parametrize("over_s", [[], [5], [5, 11.9], [END_S]])
def test_permanent_failures_fail_the_test_regardless_of_when_the_events_ended(how: str, over_s: list[float]) -> None:
    happened = replace(RESTART, events=Disturbances(4.75, over_s))
    assert judge(loaded(misbehaving(how), Plan()), happened, Plan()).causes == {Cause.NO_RECOVERY}


@pytest.mark.parametrize(("over_s", "held"), [([2, 9], True), ([2], False)])
def test_a_second_burst_of_failures_is_excused_only_by_a_second_event(over_s: list[float], held: bool) -> None:
    def application(_: str, at_s: float) -> tuple[float, str]:
        return (0.01, "HTTP_500") if 2 < at_s < 3.5 or 9 < at_s < 10.5 else USUAL

    assert judge(loaded(application, Plan()), Happened(events=Disturbances(1.75, over_s)), Plan()).held is held


def in_overtime(ledger: Ledger, *, fails_until_s: float) -> Ledger:
    """The routes go on from END_S to 20 s, with slow answers."""
    ledger.freeze()
    for tenth, (method, name) in product(range(END_S * 10, 200), ROUTES):
        ledger.note(tenth / 10, 5, method, name, "HTTP_500" if name == "buy" and tenth / 10 < fails_until_s else "")
    ledger.window.ended_s = 20
    return ledger


@pytest.mark.parametrize(("fails_until_s", "causes"), [(17, set()), (math.inf, {Cause.NO_RECOVERY})])
def test_load_added_after_the_events_is_used_only_to_decide_whether_the_application_recovered(
    fails_until_s: float, causes: set[Cause]
) -> None:
    plan = plan_of("max<1s,rate>1,read-stall<1s", "listed")
    usual = judge(loaded(misbehaving("fails"), plan), RESTART, plan)
    found = judge(in_overtime(loaded(misbehaving("fails"), plan), fails_until_s=fails_until_s), RESTART, plan)
    assert (found.causes, found.findings, found.costs) == (causes, usual.findings, usual.costs)
    assert (found.overtime_s, "continued for 8.0 s" in found.table(0)[-1]) == (8, True)


@pytest.mark.parametrize(("still_open", "held"), [([], True), ([Wait(11, 9, "POST", "buy")], False)])
def test_a_late_answer_after_the_events_does_not_excuse_other_unanswered_requests(
    still_open: list[Wait], held: bool
) -> None:
    plan = plan_of("", "listed")
    ledger = in_overtime(loaded(misbehaving("hangs"), plan), fails_until_s=0)
    ledger.users["buy"] = Users(still_open)
    assert judge(ledger, RESTART, plan).held is held


@pytest.mark.parametrize(
    ("pause", "held"),
    [
        (Wait(1, 3, "GET", "look"), True),
        (Wait(1, 2, "GET", "look"), False),
        (Wait(1, 3, "POST", "buy"), False),
        (Wait(5, 3, "GET", "look"), False),
    ],
    ids=["usual", "shorter", "of another name", "during an event"],
)
def test_a_silent_stream_counts_as_hung_only_after_twice_its_longest_normal_pause(pause: Wait, held: bool) -> None:
    ledger, worker = loaded(lambda *_: USUAL, Plan()), Ledger(0)
    worker.note_pause(pause)
    worker.abandoned.append(Wait(7, 5, "GET", "look"))
    ledger.add(json.loads(json.dumps(worker.take())))
    assert judge(ledger, RESTART, Plan()).held is held


@pytest.mark.parametrize(
    ("streams", "by_locust", "cut_off", "held"), [(0, 0, 0, False), (1, 0, 0, True), (0, 1, 0, True), (0, 1, 1, False)]
)
@pytest.mark.parametrize("code_on_error", [0, 1])
def test_a_load_test_without_any_request_or_stream_fails(
    streams: int, by_locust: int, cut_off: int, held: bool, code_on_error: int
) -> None:
    ledger = Ledger(0)
    ledger.window.counts[STREAMS], ledger.abandoned = streams, [Wait(0, 9, "rpc", "ping", True)] * cut_off
    found = judge(ledger, Happened(requests_by_locust=by_locust), Plan(), code_on_error)
    assert (found.causes, found.exit_code) == ((set(), 0) if held else ({Cause.NO_LOAD}, 1))


@pytest.mark.parametrize(
    ("events", "told"), [("by hand", "stall<1s (was 3"), ("none", "stall<1s (nothing to measure, since no event came)")]
)
def test_a_stall_requirement_also_applies_to_manual_events(events: str, told: str) -> None:
    (missed,) = verdict(misbehaving("hangs", until_s=8.5), "stall<1s", events).missed
    assert told in missed


@pytest.mark.parametrize(("every_s", "wait_s"), [(0.3, 0.1), (1.6, 0.1), (0.1, 4)])
def test_rare_failures_that_keep_occurring_mean_that_the_application_has_not_recovered(
    every_s: float, wait_s: float
) -> None:
    def application(name: str, at_s: float) -> tuple[float, str]:
        return (0.01, "HTTP_500") if name == "buy" and at_s > 5 and at_s % every_s < 0.11 else USUAL

    assert verdict(application, "", "listed", wait_s=wait_s).causes == {Cause.NO_RECOVERY}


@pytest.mark.parametrize("events", EVENTS)
@pytest.mark.parametrize(("required", "held"), [("buy.failures<70%", True), ("rate.failures<70%", False)])
def test_a_requirement_allows_only_the_failures_that_it_names(required: str, held: bool, events: str) -> None:
    assert verdict(misbehaving("fails"), required, events).held is held


@pytest.mark.parametrize(
    ("requests", "held"),
    [
        ([(2, "pay", ""), (9, "pay", "HTTP_500")], False),
        ([(2, "pay", ""), (9, "pay", "HTTP_500"), (9.1, "pay", "")], True),
        ([(2, "pay", ""), (6.5, "pay", "HTTP_500")], False),
        ([(2, "pay", ""), (6.5, "pay", "HTTP_500"), (6.6, "buy", "HTTP_500")], True),
        ([(2, "pay", ""), (6.6, "buy", "HTTP_500"), (9, "pay", "HTTP_500")], False),
        ([(2, "pay", ""), (9, "pay", "HTTP_500"), (9, "buy", "HTTP_500")], True),
        ([(9, "/cart/4711", "HTTP_500")], True),
    ],
)
def test_a_rarely_used_route_does_not_count_as_recovered_because_other_routes_succeed(
    requests: list, held: bool
) -> None:
    ledger, worker = loaded(lambda *_: USUAL, Plan()), Ledger(0)
    for at_s, name, code in requests:
        worker.note(at_s, 0.01, "POST", name, code)
    ledger.add(json.loads(json.dumps(worker.take())))
    assert judge(ledger, RESTART, Plan()).held is held


def test_a_named_requirement_covers_all_requests_that_match_the_name() -> None:
    ledger, plan = Ledger(0), plan_of("get.failures<2")
    ledger.require(plan.terms)
    for name, code in product(("get", "kv:get"), ("", "TIMEOUT")):
        ledger.note(1, 0.01, "GET", name, code)
    assert judge(ledger, Happened(), plan).causes == {Cause.TERM}
    assert [line.split()[:2] for line in ledger.window.latencies.lines(1)[1:3]] == [["get", "1"], ["kv:get", "1"]]


@pytest.mark.parametrize(("required", "held"), [("", True), ("failures=0,max<1s,slow=0%", True), ("stall<9s", False)])
def test_a_period_without_replies_counts_only_for_stall_requirements(required: str, held: bool) -> None:
    ledger = loaded(lambda *_: USUAL, Plan())
    ledger.users["other"] = Users(silent=[Wait(2, 10, "grpc", "ping")])
    assert judge(ledger, RESTART, plan_of(required, "listed")).held is held


@pytest.mark.parametrize(("stopped_s", "causes"), [(3, {Cause.USERS_STOPPED}), (6, set())])
def test_the_time_after_all_users_have_stopped_is_not_a_stall(stopped_s: int, causes: set[Cause]) -> None:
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
def test_a_request_name_in_a_requirement_is_tracked_even_if_there_are_too_many_names(name: str, spelled: str) -> None:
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
def test_each_combination_of_failure_causes_gives_the_expected_exit_code(causes: list[Cause], code: int) -> None:
    assert judge(Ledger(0), Happened(troubles=[Reason(cause, "") for cause in causes]), Plan()).exit_code == code


def test_the_disturbed_period_starts_at_the_first_fault_command_and_includes_a_later_election() -> None:
    acts = [Act(verb, ("n1",), at_s, at_s + 0.5, verb, at_s, 1) for at_s, verb in ((3, "kill"), (9, "start"))]
    election = [Span(Condition(LEADERLESS), 1, 4)]
    assert disturbed(Seen(election, acts), (), 0, 8) == (2.75, [3.5, 4])
    assert disturbed(Seen(election), (), 0, 8).first_s == math.inf, "an election alone excuses nothing"


@pytest.mark.parametrize("routes", ["all", "buy"])
@pytest.mark.parametrize("events", ["listed", "by hand"])
def test_an_application_that_hangs_permanently_has_an_infinite_recovery_time(routes: str, events: str) -> None:
    found = verdict(misbehaving("hangs", routes), "recovery<2s,failures<5%", events)
    assert (found.causes, [row.recovery_ms for row in found.costs]) == ({Cause.TERM}, [None, math.inf])


@pytest.mark.parametrize("how", ["hangs", "fails"])
def test_a_success_during_the_final_fault_cleanup_does_not_count_as_recovery(how: str) -> None:
    plan, worker = plan_of(events="listed"), Ledger(END_S)
    master = loaded(misbehaving(how), plan, by_workers=True)
    master.stop()
    worker.users["buy"] = Users()
    worker.note(END_S + 3, 0.01, "POST", "buy", "")
    master.add(json.loads(json.dumps(worker.take())))
    assert judge(master, RESTART, plan).causes == {Cause.NO_RECOVERY}


@pytest.mark.parametrize(
    ("began_s", "age_s", "stall_s", "where"),
    [(5, 3, 3, "event 1"), (5, 0.3, 0.3, "event 1"), (4.5, 3, 2.75, "event 1"), (11.1, 0.8, 0.8, "the rest")],
)
def test_a_pause_within_a_streamed_body_is_a_stall(began_s: float, age_s: float, stall_s: float, where: str) -> None:
    ledger, worker = loaded(lambda *_: USUAL, Plan()), Ledger(0)
    worker.keeps_requests = True
    worker.note_pause(Wait(began_s, age_s, "GET", "look"))
    worker.note_pause(Wait(0.5, 4, "POST", "buy"))
    ledger.add(json.loads(json.dumps(worker.take())))
    reads, writes = judge(ledger, RESTART, plan_of("read-stall<0.2s,write-stall<0.2s", "listed")).findings
    assert (reads.value, reads.where, writes.held) == (pytest.approx(stall_s), f" in {where}", True)


@pytest.mark.parametrize(("until_s", "causes"), [(8, set()), (math.inf, {Cause.NO_RECOVERY})])
def test_a_requirement_on_one_event_does_not_allow_failures_that_outlast_the_event(
    until_s: float, causes: set[Cause]
) -> None:
    assert verdict(misbehaving("fails", until_s=until_s), "1.failures<100", "listed").causes == causes


@pytest.mark.parametrize(
    ("successes", "is_back", "held"), [(25, False, False), (25, True, True), (3, False, True), (0, False, True)]
)
@pytest.mark.parametrize("name", ["pay", "look"], ids=["own name", "name of frequent reads"])
@pytest.mark.parametrize("others_fail_s", [5, 9])
def test_a_frequent_route_that_never_succeeds_again_has_not_recovered(
    others_fail_s: int, name: str, successes: int, is_back: bool, held: bool
) -> None:
    ledger, worker = loaded(misbehaving("fails", "all", others_fail_s + 1, others_fail_s), Plan()), Ledger(0)
    for at_s, code in [*((number / 5, "") for number in range(successes)), (5.1, "HTTP_500"), *[(11, "")] * is_back]:
        worker.note(at_s, 0.01, "POST", name, code)
    ledger.add(json.loads(json.dumps(worker.take())))
    judged = judge(ledger, Happened(events=Disturbances(4.75, [5.5, 9.5])), Plan())
    assert (judged.held, f"({name} never succeeded again)" in str(judged.reasons)) == (held, not held)


@pytest.mark.parametrize(("name", "age_s", "held"), [("kv:get", 4, True), ("kv:get", 6, False), ("look", 4, False)])
def test_requests_open_at_the_end_get_their_full_timeout_only_if_dkv_users_sent_them(
    name: str, age_s: float, held: bool
) -> None:
    ledger = loaded(lambda *_: USUAL, Plan())
    ledger.note(1, 0.01, "GET", name, "")
    ledger.abandoned.append(Wait(END_S - age_s, age_s, "GET", name))
    assert judge(ledger, Happened(), Plan(await_s=5)).held is held


@pytest.mark.parametrize(("given_up", "ending"), [("not held", "not held"), ("", "try --dkv-rate 10")])
def test_a_load_below_the_requested_rate_is_reported_only_once(given_up: str, ending: str) -> None:
    plan = replace(plan_of("stall<1s", "listed"), rate_per_s=500)
    ledger = loaded(lambda *_: USUAL, plan)
    ledger.window.cpu_s["only"] = END_S
    ledger.window.sent(0)
    windows = [replace(window, to_s=None) for window in RESTART.windows] if given_up else RESTART.windows
    found = judge(ledger, replace(RESTART, windows=windows, given_up=given_up), plan)
    lines = [*found.figures("", ()), *found.table(0), *found.conclusion()]
    (told,) = (line for line in lines if "WARNING" in line or "MISSED" in line)
    assert told.endswith(ending)


@pytest.mark.parametrize(("role", "await_s"), [({}, 90), ({"master": True}, 45), ({"worker": True}, 45)])
def test_the_final_wait_for_answers_is_shorter_in_a_distributed_run_than_in_a_local_run(role, await_s) -> None:
    assert flags.plan_of(flags.completed(Namespace(dkv_timeout=90, **role))).await_s == await_s


@pytest.mark.parametrize(("later_s", "busy_share", "is_named"), [(0.3, 1, True), (0.3, 0.5, False), (0.01, 1, False)])
def test_a_slow_recovery_on_a_fully_loaded_machine_still_fails_but_adds_a_warning(
    later_s, busy_share, is_named
) -> None:
    plan = plan_of("recovery<2s", "listed")
    ledger = loaded(lambda _, now_s: USUAL if now_s < 5 else (later_s, ""), plan)
    ledger.window.cpu_s[""] = ledger.window.core_wait_s[""] = END_S / 3
    ledger.window.machine_busy_s[""] = END_S * busy_share
    found = judge(ledger, RESTART, plan)
    assert found.held is (later_s == USUAL[0])
    assert any("recovery time may be due to the machine" in warning for warning in found.warnings) is is_named


def test_a_worker_reports_its_starting_users_and_paced_user_classes_to_the_master() -> None:
    master, worker = Ledger(0), Ledger(0)
    worker.users["w"] = Users(starting=2, paced=["Mine"])
    taken = json.loads(json.dumps(worker.take()))
    master.add(taken)
    assert (master.users["w"].starting, master.users["w"].paced) == (2, ["Mine"])

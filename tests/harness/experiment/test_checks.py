"""The pure judges: presence, assumptions, the verdict and its sentence."""

from typing import Any

import pytest
from dkv_harness.experiment import assumptions, checks
from dkv_harness.experiment.exactly_once import presence
from dkv_harness.faults.fault import Fault
from dkv_harness.history.events import Event, EventType
from dkv_harness.history.records import Assumption, Check, FaultRecord, NodeSample, Phase, Validity

from tests.harness.surveys import survey_from

OK, FAIL, INFO, INVOKE = EventType.OK, EventType.FAIL, EventType.INFO, EventType.INVOKE


def operation(process: int, end: EventType | None, f: str, value: Any, key: str = "k") -> list[Event]:
    events = [Event(process=process, type=INVOKE, f=f, key=key, value=value)]
    return events + ([Event(process=process, type=end, f=f, key=key, value=value)] if end else [])


def final(value: Any, key: str = "k") -> Event:
    return Event(process=9, type=OK, f="read", key=key, value=value, node="n3", time_s=9.0)


APPENDS = [
    *operation(1, OK, "append", "a"),
    *operation(2, FAIL, "append", "b"),
    *operation(3, INFO, "append", "c"),
    *operation(4, None, "append", "d"),
]


@pytest.mark.parametrize(
    ("seen", "word"),
    [
        (["a"], ""),
        (["a", "c"], ""),
        (["d", "a"], ""),
        ([], "a was acknowledged and is missing"),
        (["a", "a"], "a is there 2 times"),
        (["a", "c", "c"], "c is there 2 times"),
        (["a", "b"], "b is there"),
        (["a", "x"], "x is there"),
    ],
)
@pytest.mark.parametrize("f", ["append", "add"])
def test_each_acknowledged_element_must_appear_exactly_once_in_the_final_read(
    seen: list[str], word: str, f: str
) -> None:
    events = [Event(process=e.process, type=e.type, f=f, key=e.key, value=e.value) for e in APPENDS]
    check = presence(events, [final(seen)], "append")
    assert word in check.sentence
    assert check.validity is (Validity.INVALID if word else Validity.VALID)


@pytest.mark.parametrize(("seen", "valid"), [(2, False), (3, True), (7, True), (8, False), (None, False)])
def test_a_counters_final_value_must_account_for_all_acknowledged_increments(seen: int | None, valid: bool) -> None:
    events = [
        *operation(1, OK, "increment", 1),
        *operation(1, OK, "increment", 2),
        *operation(2, FAIL, "increment", 2),
        *operation(3, INFO, "increment", 3),
        *operation(4, None, "increment", 1),
    ]
    assert (presence(events, [final(seen)], "counter").validity is Validity.VALID) is valid


def test_the_check_for_lost_elements_is_unknown_without_final_reads() -> None:
    assert presence(APPENDS, [], "append").validity is Validity.UNKNOWN
    assert presence([], [], "register").validity is Validity.VALID


def record(fault: int, phase: Phase, fired: bool | None = None, detail: str = "") -> FaultRecord:
    return FaultRecord(fault=fault, kind="kill", phase=phase, began_s=0, ended_s=0, fired=fired, detail=detail)


FAULTS = [Fault(number=number, kind="kill", start_s=float(number), duration_s=1.0) for number in (1, 2, 3)]


@pytest.mark.parametrize(
    ("records", "until_s", "held", "word"),
    [
        ([record(n, p, True if p is Phase.PROBE else None) for n in (1, 2, 3) for p in Phase], 9.0, True, "3 of 3"),
        ([record(1, Phase.INJECT), record(1, Phase.PROBE, None)], 2.5, False, "0 of 1"),
        ([record(1, Phase.INJECT)], 2.5, True, "0 of 1 faults fired; 1 undecided"),
        ([record(1, Phase.INJECT), record(1, Phase.PROBE, False)], 2.5, False, "no effect"),
        ([record(1, Phase.INJECT, False, "refused")], 2.5, False, "refused"),
        ([], 3.5, False, "0 of 2 faults fired"),
        ([], 0.5, True, "0 of 0"),
    ],
)
def test_a_scheduled_fault_that_did_not_fire_is_reported_as_a_failed_assumption(
    records: list[FaultRecord], until_s: float, held: bool, word: str
) -> None:
    assumption = assumptions.fired(assumptions.due(FAULTS, records, until_s))
    assert assumption.held is held
    assert word in assumption.sentence


@pytest.mark.parametrize(("done", "held"), [(0, False), (100, False), (200, True), (900, True)])
def test_the_minimum_rate_assumption_holds_only_with_enough_completed_operations(done: int, held: bool) -> None:
    assert assumptions.rate(100.0, done, 10.0).held is held


@pytest.mark.parametrize(
    ("events", "held"),
    [
        ([*operation(1, OK, "write", "a"), *operation(1, OK, "write", "b")], True),
        ([*operation(1, None, "write", "a"), *operation(2, OK, "write", "b")], True),
        ([*operation(1, None, "write", "a"), *operation(1, OK, "write", "b")], False),
        ([*operation(1, INFO, "write", "a"), *operation(1, OK, "write", "b")], False),
        (operation(1, OK, "write", "a")[1:], False),
    ],
)
def test_the_sequential_assumption_fails_if_a_clients_operations_overlap(events: list[Event], held: bool) -> None:
    assert assumptions.sequential(events).held is held


def node(name: str, role: str, voters: tuple[str, ...] = ("n1", "n2"), **more: Any) -> NodeSample:
    return NodeSample(time_s=0, node=name, process="running", role=role, voters=voters, **more)


@pytest.mark.parametrize(
    ("samples", "word"),
    [
        ([node("n1", "leader"), node("n2", "follower")], ""),
        ([node("n1", "follower"), node("n2", "follower")], "leaders: none"),
        ([node("n1", "leader", term=1), node("n2", "follower", term=2)], "leaders: none"),
        ([node("n1", "leader"), node("n2", "leader")], "leaders: n1, n2"),
        ([node("n1", "leader"), node("n2", "")], "no answer from n2"),
        ([node("n1", "leader"), node("n2", "follower", ("n2",))], "not all nodes are voters according to n2"),
    ],
)
def test_the_health_assumption_fails_with_a_reason_for_an_unhealthy_cluster(
    samples: list[NodeSample], word: str
) -> None:
    assumption = assumptions.healthy("healthy", survey_from(samples))
    assert assumption.held is (not word)
    assert word in assumption.sentence


def test_the_empty_store_assumption_fails_if_any_key_exists() -> None:
    assert assumptions.empty([]).held
    assert not assumptions.empty(["k1"]).held


def check(name: str, validity: Validity, sentence: str = "") -> Check:
    return Check(name=name, validity=validity, sentence=sentence)


@pytest.mark.parametrize(
    ("found", "validity", "sentence"),
    [
        ([check("a", Validity.VALID), check("b", Validity.VALID)], Validity.VALID, "2 checks found nothing wrong"),
        ([check("a", Validity.UNKNOWN, "why"), check("b", Validity.VALID)], Validity.UNKNOWN, "a: why"),
        ([check("a", Validity.UNKNOWN, "x"), check("b", Validity.INVALID, "y")], Validity.INVALID, "b: y"),
    ],
)
def test_the_worst_check_determines_the_verdict_and_its_message(
    found: list[Check], validity: Validity, sentence: str
) -> None:
    verdict = checks.verdict(found, [], {})
    assert (verdict.validity, verdict.sentence) == (validity, sentence)


def test_a_failed_assumption_is_reported_but_does_not_change_the_validity() -> None:
    failed = Assumption(name="minimum rate", held=False, sentence="3 of 100")
    verdict = checks.verdict([check("a", Validity.VALID)], [failed], {})
    assert verdict.validity is Validity.VALID
    assert "minimum rate: 3 of 100" in verdict.sentence


def at(name: str, applied: int, digest: str) -> NodeSample:
    return node(name, "follower", applied=applied, digest=digest)


@pytest.mark.parametrize(
    ("last", "validity"),
    [
        ([at("n1", 5, "a"), at("n2", 5, "a")], Validity.VALID),
        ([at("n1", 5, "a"), at("n2", 5, "b")], Validity.INVALID),
        ([at("n1", 5, "a"), at("n2", 4, "b")], Validity.INVALID),
        ([at("n1", 5, "a"), at("n2", 5, "")], Validity.INVALID),
    ],
)
def test_the_digest_check_requires_equal_final_digests_on_all_nodes(last: list[NodeSample], validity: Validity) -> None:
    found = checks.equal_digests(last, 30.0)
    assert found is not None
    assert found.validity is validity


def test_the_digest_check_is_skipped_for_a_system_without_digests() -> None:
    assert checks.equal_digests([at("n1", 5, ""), at("n2", 5, "")], 30.0) is None


@pytest.mark.parametrize(
    ("first_write_s", "unread", "word"),
    [
        (0.5, {"n1": [], "n2": []}, ""),
        (None, {"n1": []}, "no write was acknowledged"),
        (0.5, {"n1": ["k1", "k2", "k3", "k4"]}, "n1 could not read k1, k2, k3 and 1 more"),
    ],
)
def test_the_progress_check_requires_a_write_and_all_final_reads_after_healing(
    first_write_s: float | None, unread: dict[str, list[str]], word: str
) -> None:
    found = checks.progress(first_write_s, unread, 30.0)
    assert word in found.sentence
    assert found.validity is (Validity.INVALID if word else Validity.VALID)


def test_the_verdict_is_invalid_after_a_crash_and_unknown_if_nothing_was_acknowledged() -> None:
    assert checks.crashes([]).validity is Validity.VALID
    assert checks.crashes(["n1 logged: AssertionError"]).validity is Validity.INVALID
    assert checks.acknowledged(0).validity is Validity.UNKNOWN
    assert checks.acknowledged(1).validity is Validity.VALID


@pytest.mark.parametrize(("due", "fired", "validity"), [(0, 0, "valid"), (4, 2, "valid"), (4, 1, "unknown")])
def test_the_verdict_is_unknown_if_the_scheduled_faults_did_not_fire(due: int, fired: int, validity: str) -> None:
    assert checks.harmed(due, fired).validity == validity


@pytest.mark.parametrize(
    ("succeeded", "asked", "f", "sentence"),
    [
        (0, 0, "write", "no operation succeeded"),
        (1, 3, "write", ""),
        (9, 60, "write", "only 9 of 60 operations succeeded"),
        (10, 60, "write", ""),
        (150, 18_000, "write", "a verdict needs 180"),
        (180, 18_000, "write", ""),
        (1000, 3_000_000, "write", ""),
        (9000, 18_000, "read", "only reads succeeded"),
    ],
)
def test_a_run_with_too_few_successful_operations_is_unknown(succeeded: int, asked: int, f: str, sentence: str) -> None:
    check = checks.worked([Event(process=0, type=EventType.OK, f=f, key="k", time_s=0.0)], succeeded, asked)
    assert check.validity is (Validity.UNKNOWN if sentence else Validity.VALID)
    assert sentence in check.sentence


@pytest.mark.parametrize(
    ("end", "error", "tries", "lost_writes", "validity"),
    [
        (INFO, "status 501", 20, 0, Validity.UNKNOWN),
        (FAIL, "unsupported", 20, 0, Validity.UNKNOWN),
        (FAIL, "CAS_MISMATCH", 20, 0, Validity.VALID),
        (INFO, "status 501", 19, 0, Validity.VALID),
        (INFO, "timeout", 20, 180, Validity.VALID),
        (INFO, "status 501", 100, 180, Validity.UNKNOWN),
    ],
)
def test_an_operation_type_that_is_never_answered_is_reported_as_not_tested(
    end: EventType, error: str, tries: int, lost_writes: int, validity: Validity
) -> None:
    events = operation(0, OK, "write", "a") * 20 + operation(1, INFO, "write", "b") * lost_writes
    events += [Event(process=2, type=end, f="cas", key="k", error=error)] * tries
    check = checks.worked(events, 20, 300)
    assert check.validity is validity
    assert check.sentence.startswith("cas was not tested") == (validity is Validity.UNKNOWN)


def test_a_run_without_faults_does_not_claim_that_they_were_felt() -> None:
    assert [bool(checks.harmed(due, due).why_not_run) for due in (0, 1)] == [True, False]

"""Which requests a cause explains, and in which node or event it finds them."""

import msgspec
import pytest
from dkv_harness.load.counters.ledger import Ledger
from dkv_harness.load.counters.requirement import parse_requirement
from dkv_harness.load.counters.resources import Quantity, Reading
from dkv_harness.load.options.flags import Plan
from dkv_harness.load.verdict import profile_text
from dkv_harness.load.verdict.judging import Happened, judge
from dkv_harness.results.event_result import EventWindow
from dkv_harness.results.recording import decode_result, encode_result

SECONDS = 12
NAMES = {"a:1": "n1", "a:2": "n2", "a:3": "n3"}
ADDRESSES = {name: address for address, name in NAMES.items()}
USUAL = {Quantity.FSYNC: 0.0006, Quantity.ROUND_TRIP: 0.0003, Quantity.LOOP_LAG: 0.0002, Quantity.CPU: 0.1}
EVENTS = [
    EventWindow("quiet", 0, 0, 4),
    EventWindow("pause leader", 4, 4, 8, nodes=("n1",)),
    EventWindow("resume all", 8, 8, 12, nodes=("n1",)),
]


def result_of(requests, means, *, require="", level="linearizable", leaders=("n1",), windows=()):
    """``requests`` has rows of name, node, count, latency in ms, and perhaps the second in which all of them began.

    ``means`` maps a node, or "all", to its means in seconds or shares. The requests go through a worker's report.
    """
    worker = Ledger(0)
    ledger = Ledger(0)
    worker.keeps_requests = ledger.keeps_requests = True
    for name, node, count, took_ms, *at_s in requests:
        for number in range(count):
            began_s = at_s[0] if at_s else SECONDS * number / count
            worker.note(began_s + took_ms / 1e3, took_ms / 1e3, "POST", name, "", node=ADDRESSES.get(node, ""))
    ledger.add(msgspec.msgpack.decode(msgspec.msgpack.encode(worker.take())))
    for at_s in (0, SECONDS):
        for node in ADDRESSES:
            own = USUAL | ({Quantity.COMMIT: 0.002} if node in leaders else {})
            own |= means.get("all", {}) | means.get(node, {})
            ledger.used(at_s, {}, [Reading(quantity, mean * at_s, at_s, node) for quantity, mean in own.items()])
    ledger.advance(SECONDS)
    plan = Plan(terms=parse_requirement(require) if require else (), level=level)
    return judge(ledger, Happened(windows=windows, names=NAMES), plan).result


def found(*arguments, **options):
    diagnosis = result_of(*arguments, **options).diagnosis
    return " ".join(
        filter(None, (diagnosis.cause, diagnosis.requests, diagnosis.measure, diagnosis.node, diagnosis.event))
    )


SPREAD = [("kv:get", "n1", 90, 1), ("kv:get", "n2", 90, 2), ("kv:get", "n3", 90, 410), ("kv:set", "n1", 30, 65)]
SLOW_FOLLOWER = {"all": {Quantity.FSYNC: 0.06}, "n3": {Quantity.ROUND_TRIP: 0.4}}


@pytest.mark.parametrize(
    ("require", "expected"),
    [
        ("", "network reads n3"),
        ("get.p99<300ms", "network get requests p99 n3"),
        ("p99<300ms", "network reads p99 n3"),
        ("mean<0.1s", "network reads mean n3"),
        ("set.p50<20ms", "disk set requests p50"),
        ("set.p50<20ms,get.p99<300ms", "disk set requests p50"),
        ("set.p50<1s,rate>1000", "network reads n3"),
    ],
)
def test_the_diagnosis_explains_the_requests_that_missed_the_requirement(require, expected):
    assert found(SPREAD, SLOW_FOLLOWER, require=require) == expected


def test_writes_with_zero_latency_and_no_reads_get_an_unclear_diagnosis():
    """A locustfile may report a business event as a request with ``response_time=0``."""
    assert found([("buy", "", 30, 0)], {}) == "unclear writes"


def test_latency_is_broken_down_by_the_node_that_answered():
    result = decode_result(encode_result(result_of(SPREAD, SLOW_FOLLOWER)))
    assert profile_text.tails(result)["write p99"] == {"n1": "64.9 ms"}
    assert profile_text.latency_table(result)[3] == ["n3", "90", "411 ms", "411 ms", "0", "–", "–"]
    assert result.diagnosis.sentence.endswith("; n3 answered 100% of the reads of 205 ms or more")


@pytest.mark.parametrize(
    ("name", "level", "quantity", "cause"),
    [
        ("kv:get", "linearizable", Quantity.ROUND_TRIP, "network"),
        ("kv:get", "linearizable", Quantity.FSYNC, "unclear"),
        ("kv:get", "strong", Quantity.FSYNC, "disk"),
        ("kv:get", "weak", Quantity.ROUND_TRIP, "unclear"),
        ("kv:scan", "none", Quantity.ROUND_TRIP, "unclear"),
        ("kv:txn", "none", Quantity.FSYNC, "disk"),
        ("/checkout", "linearizable", Quantity.FSYNC, "unclear"),
    ],
)
def test_a_disk_or_network_delay_is_blamed_only_for_request_types_that_depend_on_it(name, level, quantity, cause):
    assert result_of([(name, "n1", 100, 12)], {"all": {quantity: 0.01}}, level=level).diagnosis.cause == cause


def test_the_slow_disk_of_one_leader_is_diagnosed_as_the_cause_of_the_tail_latency():
    requests = [("kv:set", "n1", 100, 4), ("kv:set", "n2", 100, 30), ("kv:set", "n3", 100, 4)]
    means = {"all": {Quantity.ROUND_TRIP: 0.002}, "n2": {Quantity.FSYNC: 0.021}}
    assert found(requests, means, leaders=ADDRESSES) == "disk writes n2"


@pytest.mark.parametrize(
    ("stalled", "expected"),
    [
        ([("kv:set", "n2", 50, 655, 4.1)], "unclear writes n1 pause leader (n1)"),
        ([("kv:set", "n1", 50, 655)], "unclear writes"),
        ([], "disk writes"),
    ],
    ids=["in the event", "at all times", "none"],
)
def test_a_stall_is_not_blamed_on_the_disk(stalled, expected):
    requests = [("kv:set", "n1", 1000, 4), *stalled]
    assert found(requests, {"all": {Quantity.FSYNC: 0.0026}}, windows=EVENTS) == expected


def test_the_diagnosis_keeps_its_numbers_although_the_line_names_only_the_event():
    result = result_of([("kv:set", "n1", 1000, 4), ("kv:set", "n2", 50, 655, 4.1)], {}, windows=EVENTS)
    assert profile_text.cause(result) == "cause: the event pause leader (n1), which had the longest stall"
    assert result.diagnosis.sentence == (
        "writes had a time-weighted median latency of 655 ms; "
        "100% of the writes of 328 ms or more came with the event pause leader (n1)"
    )


SLOW_DISK = {"all": {Quantity.FSYNC: 0.4}}


@pytest.mark.parametrize(
    ("second", "means", "expected"),
    [
        ("resume all", {}, "unclear pause leader (n1)"),
        ("start all, by hand", SLOW_DISK, "disk pause leader (n1)"),
        ("up, by hand", SLOW_DISK, "disk pause leader (n1)"),
        ("add", {}, "unclear add"),
        ("slow-disk all 400ms", SLOW_DISK, "disk slow-disk all 400ms"),
    ],
)
def test_the_event_with_the_longest_stall_is_named_unless_a_later_fault_has_most_slow_requests(second, means, expected):
    requests = [("kv:set", "n1", 1000, 4), ("kv:set", "n2", 1, 3000, 5), ("kv:set", "n2", 90, 655, 8.1)]
    diagnosis = result_of(requests, means, windows=[*EVENTS[:2], EventWindow(second, 8, 8, 12)]).diagnosis
    assert f"{diagnosis.cause} {diagnosis.event}" == expected


@pytest.mark.parametrize(
    ("second", "line"),
    [
        ("slow-disk all 150ms", "slow-disk all 150ms, which had the most slow requests"),
        ("heal", "pause leader (n1), which had the longest stall"),
    ],
)
def test_the_line_says_why_it_names_the_event(second, line):
    requests = [("kv:set", "n1", 1000, 4), ("kv:set", "n2", 1, 3000, 5), ("kv:set", "n2", 90, 655, 8.1)]
    result = result_of(requests, {}, windows=[*EVENTS[:2], EventWindow(second, 8, 8, 12)])
    assert profile_text.cause(decode_result(encode_result(result))) == f"cause: the event {line}"


@pytest.mark.parametrize(("outage_s", "event"), [(3, "pause leader (n1)"), (0.1, "")])
def test_an_outage_is_named_although_its_requests_failed_at_once(outage_s, event):
    ledger = Ledger(0)
    ledger.keeps_requests = True
    for due_s in (step / 50 for step in range(50 * SECONDS)):
        ledger.note(due_s + 0.004, 0.004, "POST", "kv:set", "UNREACHABLE" if 4.5 < due_s < 4.5 + outage_s else "")
    ledger.advance(SECONDS)
    assert judge(ledger, Happened(windows=EVENTS), Plan()).result.diagnosis.event == event


@pytest.mark.parametrize(("throttled", "cause"), [("n1", "node-cpu"), ("n3", "unclear")])
def test_a_throttled_node_is_the_cause_only_if_requests_depend_on_it(throttled, cause):
    assert result_of([("kv:set", "n1", 100, 70)], {throttled: {Quantity.THROTTLED: 0.7}}).diagnosis.cause == cause


@pytest.mark.parametrize(("tail_ms", "cause"), [(30, "node-cpu"), (900, "unclear")])
def test_rare_cpu_throttling_is_blamed_for_a_short_latency_tail_but_not_for_a_long_one(tail_ms, cause):
    requests = [("kv:set", "n1", 970, 2), ("kv:set", "n1", 30, tail_ms)]
    assert result_of(requests, {"n1": {Quantity.THROTTLED: 0.05}}, require="p99<20ms").diagnosis.cause == cause


@pytest.mark.parametrize(("cpu", "count", "cause"), [(0.4, 480, "node-cpu"), (0.03, 24, "unclear")])
def test_cpu_time_per_request_is_diagnosed_as_the_cause_unless_the_node_is_idle(cpu, count, cause):
    assert result_of([("kv:set", "n1", count, 20)], {"all": {Quantity.CPU: cpu}}).diagnosis.cause == cause

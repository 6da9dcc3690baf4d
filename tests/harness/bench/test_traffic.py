"""What is sent, and in which order."""

import base64
import json
import random
from collections import Counter

import pytest
from dkv_harness.bench import matrix, traffic
from dkv_harness.bench.traffic import generate
from dkv_harness.bench.wires.zookeeper import ZooKeeperDialect
from dkv_harness.generators.dialects import Dialect, DkvDialect, EtcdDialect
from dkv_harness.results.measurements import Cell

DKV, ETCD = DkvDialect(), EtcdDialect()
MIXES = [cell for cell in matrix.full() if matrix.kind(cell.operation) == "mix"]


def bodies(load: traffic.Traffic) -> list[dict[str, str]]:
    return [json.loads(load.requests[index].body) for index in load.order]


def test_a_set_load_uses_all_keys_in_order() -> None:
    load = generate(Cell(operation="set", target="leader", connections=1, keys=1_000), DKV, random.Random(1))
    assert [body["key"] for body in bodies(load)] == [traffic.key(number) for number in range(1_000)]
    assert {len(body["val"]) for body in bodies(load)} == {16}


@pytest.mark.slow
def test_a_load_on_a_million_keys_samples_from_the_whole_key_range() -> None:
    load = generate(Cell(operation="set", target="leader", connections=1, keys=1_000_000), DKV, random.Random(1))
    numbers = [int(body["key"][1:]) for body in bodies(load)]
    assert len(numbers) == len(set(numbers)) == traffic.DISTINCT_MAX
    assert min(numbers) < 100_000 < 900_000 < max(numbers)


@pytest.mark.parametrize("dialect", [DKV, ETCD, ZooKeeperDialect()], ids=lambda dialect: type(dialect).__name__)
@pytest.mark.slow
def test_the_same_seed_makes_the_same_load(dialect: Dialect, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(traffic, "DRAWS", 2_000)
    for cell in (cell for cell in matrix.quick() if hasattr(dialect, matrix.kind(cell.operation))):
        assert generate(cell, dialect, random.Random(3)) == generate(cell, dialect, random.Random(3))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("operation", "shares"),
    [
        ("mixed-95", {"get": 0.95, "set": 0.05}),
        ("mixed-50", {"get": 0.5, "set": 0.5}),
        ("ycsb-a", {"get": 0.5, "set": 0.5}),
        ("ycsb-b", {"get": 0.95, "set": 0.05}),
        ("ycsb-c", {"get": 1}),
        ("ycsb-d", {"get": 0.95, "set": 0.05}),
        ("ycsb-e", {"scan": 0.95, "set": 0.05}),
        ("ycsb-f", {"get": 2 / 3, "set": 1 / 3}),  # Every second operation is a read and a write.
    ],
)
def test_a_mixed_load_has_the_defined_share_of_each_operation(operation: str, shares: dict[str, float]) -> None:
    load = generate(next(cell for cell in MIXES if cell.operation == operation), DKV, random.Random(5))
    verbs = [json.loads(request.body)["cmd"] if request.body else "scan" for request in load.requests]
    counts = Counter(verbs[index] for index in load.order)
    assert {verb: count / counts.total() for verb, count in counts.items()} == pytest.approx(shares, abs=0.01)
    limits = {int(request.path.rpartition("limit=")[2]) for request in load.requests if not request.body}
    assert limits == (set(range(1, 101)) if "scan" in shares else set())


@pytest.mark.slow
def test_the_zipf_load_favours_a_few_scattered_keys_but_touches_most_keys() -> None:
    cell = next(cell for cell in MIXES if cell.operation == "ycsb-c")
    keys = Counter(body["key"] for body in bodies(generate(cell, DKV, random.Random(5))))
    most, second = (count for _, count in keys.most_common(2))
    assert most / keys.total() == pytest.approx(0.038, abs=0.005)  # 1 / sum of rank**-0.99 over 10**10 ranks
    assert second / most == pytest.approx(0.5, abs=0.08)
    assert len(keys) > 900
    assert keys.most_common(2)[1][0] != traffic.key(1), "keys are scattered: popularity is no order of theirs"


@pytest.mark.slow
def test_ycsb_d_reads_a_new_key_only_long_after_the_key_was_inserted() -> None:
    cell = next(cell for cell in MIXES if cell.operation == "ycsb-d")
    inserted: dict[str, int] = {}
    recent = 0
    for place, body in enumerate(bodies(generate(cell, DKV, random.Random(5)))):
        name = body["key"]
        if body["cmd"] == "set":
            assert name not in inserted
            inserted[name] = place
        elif "-new" in name:
            assert place - inserted[name] > 256, "there may be so many requests under way"
            recent += 1
        else:
            assert 0 <= int(name[1:]) < cell.keys
    assert recent > traffic.DRAWS / 2


@pytest.mark.parametrize(("operation", "share"), [("ycsb-a", 1), ("ycsb-f", 2 / 3), ("mixed-50", 1)])
@pytest.mark.slow
def test_a_read_modify_write_counts_as_one_operation(operation: str, share: float) -> None:
    load = generate(next(cell for cell in MIXES if cell.operation == operation), DKV, random.Random(5))
    assert load.counted_share == pytest.approx(share, abs=0.01)


def test_writes_spread_over_all_nodes_request_forwarding_to_the_leader() -> None:
    for target, path in (("leader", "/"), ("spread", "/?forward=1")):
        cell = Cell(operation="set", target=target, connections=1)
        assert {request.path for request in generate(cell, DKV, random.Random(1)).requests} == {path}


def test_each_batch_request_writes_a_hundred_distinct_keys() -> None:
    load = generate(Cell(operation="batch-100", target="leader", connections=1), DKV, random.Random(1))
    keys = [command["key"] for request in load.requests for command in json.loads(request.body)]
    assert len(keys) == len(set(keys)) == 1_000
    assert {request.operations for request in load.requests} == {100}


def test_etcd_json_requests_encode_keys_and_values_in_base64() -> None:
    assert json.loads(ETCD.set("k", "v").body) == {"key": "aw==", "value": "dg=="}
    assert json.loads(ETCD.get("k", "linearizable").body) == {"key": "aw=="}
    assert json.loads(ETCD.get("k", "none").body)["serializable"] is True
    (put,) = json.loads(ETCD.batch([("k", "v")]).body)["success"]
    assert base64.b64decode(put["requestPut"]["value"]) == b"v"


def test_an_encoded_request_has_a_request_line_host_and_content_length() -> None:
    head, _, body = DKV.set("k", "v").encoded("localhost:1").partition(b"\r\n\r\n")
    assert head.startswith(b"POST / HTTP/1.1\r\nHost: localhost:1\r\n")
    assert f"Content-Length: {len(body)}".encode() in head


def test_every_scan_starts_at_a_key_that_is_followed_by_a_full_page() -> None:
    cell = Cell(operation="scan-100", target="leader", connections=1, level="linearizable", keys=1_000)
    ours, theirs = (generate(cell, dialect, random.Random(1)).requests for dialect in (DKV, ETCD))
    assert len(ours) == len(theirs) == 900
    assert ours[0].encoded("h").startswith(b"GET /v1/kv?after=k0000000&limit=100 HTTP/1.1")
    sent = json.loads(theirs[-1].body)
    assert (base64.b64decode(sent["key"]), base64.b64decode(sent["range_end"])) == (b"k0000899\0", b"\0")


def test_a_benchmark_transaction_compares_one_key_and_writes_two() -> None:
    cell = Cell(operation="txn-2", target="leader", connections=1, keys=10)
    ours, theirs = (bodies(generate(cell, dialect, random.Random(1))) for dialect in (DKV, ETCD))
    assert len(ours) == len(theirs) == 5
    assert [(body["compare"][0]["key"], len(body["then"])) for body in ours][:2] == [("k0000000", 2), ("k0000002", 2)]
    assert [len(body["success"]) for body in theirs] == [2] * 5

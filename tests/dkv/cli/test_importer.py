"""An import with several batches in flight ends as one that sends them one by one."""

import io
import json
import random
import threading
import time
from types import SimpleNamespace

import pytest

from dkv.api.routes.txn import parse_txn
from dkv.cli import importer
from dkv.cli.importer import Importer
from dkv.client.requests.protocol import STORED
from dkv.errors import BadRequest, CasMismatch, DkvError, NoLeader, UnknownOutcome


def commands_of(call):
    return call.value["then"] if call.f == "txn" else call.value


class Cluster:
    """In the place of a client. Batches overtake each other; the one with the value ``refused`` is refused once."""

    def __init__(self, seed, refused=None, *, is_sharded=False, refusal=None):
        nodes = SimpleNamespace(routes=SimpleNamespace(is_sharded=is_sharded))
        self._session = SimpleNamespace(nodes=nodes, timeout_s=5)
        self.rng, self.refused, self.refusal, self.state, self.paths = random.Random(seed), refused, refusal, {}, []
        self.sizes = []

    def _run(self, call, only=None, timeout_s=None):
        time.sleep(self.rng.choice((0, 0.001, 0.003)))
        self.paths.append(call.request.path)
        commands = commands_of(call)
        self.sizes.append(len(commands))
        if self.refusal and call.request.path != "/":
            raise self.refusal
        if call.f == "txn":
            parse_txn(call.request.body, has_replies=False)  # Refuses what a node refuses.
        if not all(command["key"] for command in commands):
            raise BadRequest("No.")
        if any(command.get("val", "") == self.refused for command in commands):
            self.refused = None
            raise NoLeader("None.")
        return [self._set(command) for command in commands if command["cmd"] == "set"]

    def _set(self, command):
        if "cas" in command and command["key"] in self.state:
            return CasMismatch("It is there.")
        self.state[command["key"]] = command["val"]
        return STORED


@pytest.fixture(autouse=True)
def small_batches(monkeypatch):
    monkeypatch.setattr(importer, "BATCH_LINES_MAX", 2)


def run(cluster, keys, *, keep=False, first=1):
    lines = "".join(json.dumps({"key": key, "val": str(number)}) + "\n" for number, key in enumerate(keys, 1))
    importing = Importer(cluster, keep=keep, first=first)
    list(importing.run(io.BytesIO(lines.encode())))
    return importing


@pytest.mark.parametrize("keep", [False, True])
@pytest.mark.parametrize("seed", range(4))
def test_a_resumed_import_of_duplicate_keys_gives_the_same_result_as_an_uninterrupted_import(seed, keep):
    keys = random.Random(seed).choices("abcdefghijklmnopqrst", k=60)
    lines = [(key, str(number)) for number, key in enumerate(keys, 1)]
    wanted = dict(reversed(lines) if keep else lines)
    whole = run(cluster := Cluster(seed), keys, keep=keep)
    assert cluster.state == wanted
    assert (whole.stored, whole.kept) == ((len(wanted), 60 - len(wanted)) if keep else (60, 0))
    with pytest.raises(DkvError) as raised:
        run(cluster := Cluster(seed, "32"), keys, keep=keep)
    assert raised.value.message.endswith("continue with --from-line 31.")
    assert "perhaps some after" in raised.value.message or max(map(int, cluster.state.values())) < 31
    run(cluster, keys, keep=keep, first=31)
    assert cluster.state == wanted


def test_batches_without_a_key_in_common_are_in_flight_together():
    cluster, together = Cluster(0), threading.Barrier(importer.IN_FLIGHT_MAX, timeout=60)
    apply = cluster._run
    cluster._run = lambda call, *_: (commands_of(call)[0]["key"] == "a" or together.wait(), apply(call))[1]
    assert run(cluster, "abcdefghij").stored == 10


def test_no_line_after_a_refused_line_is_stored():
    with pytest.raises(BadRequest) as raised:
        run(cluster := Cluster(0), [*"abcde", "", *"ghijkl"])
    assert raised.value.message.startswith("Line 6 is refused: No. The lines before 6 are stored; continue")
    assert sorted(cluster.state) == [*"abcde"]


SPLIT, TXN = "/?atomic=false", "/v1/txn?replies=false"


@pytest.mark.parametrize(
    ("keys", "is_sharded", "keep", "paths"),
    [
        ("abcd", True, False, [SPLIT, SPLIT]),
        ("abcd", False, False, ["/", TXN]),
        ("abcc", False, False, ["/", "/"]),
        ("abcd", False, True, ["/", "/"]),
    ],
)
def test_each_import_batch_uses_the_cheapest_endpoint_that_suits_it(keys, is_sharded, keep, paths):
    assert run(cluster := Cluster(0, is_sharded=is_sharded), keys, keep=keep).stored == len(keys)
    assert cluster.paths == paths


def test_a_batch_with_an_unknown_outcome_is_not_resent_under_another_id():
    cluster = Cluster(0, refusal=UnknownOutcome("Who knows."))
    with pytest.raises(UnknownOutcome) as raised:
        run(cluster, "abcd")
    assert "The lines before 3 are stored, and perhaps some after" in raised.value.message
    assert cluster.paths == ["/", TXN]


def test_the_delay_before_resending_a_batch_adapts_to_the_duration_of_the_previous_batch(monkeypatch):
    monkeypatch.setattr(importer, "time", SimpleNamespace(monotonic=lambda: clock.now))
    clock = SimpleNamespace(now=0.0)
    durations_s = iter([0.1, 4.0, 0.1])
    hedges_s = []

    def serve(call, only, node=None, timeout_s=None):
        if call.mutation:
            hedges_s.append(call.hedge_s)
            clock.now += next(durations_s)
            return [STORED]
        return {"groups": []}

    cluster = Cluster(0)
    cluster._run = serve
    line = json.dumps({"key": "k", "val": "v" * 500_000}) + "\n"
    list(Importer(cluster, keep=False, first=1, allows_slow_link=True).run(io.BytesIO(3 * line.encode())))
    assert hedges_s == pytest.approx([len(line) / importer.SLOWEST_BYTES_PER_S, 2.5, 12.0])


@pytest.mark.parametrize(
    ("lines", "line_bytes", "is_atomic"), [(1000, 80, True), (1001, 80, False), (512, 2048, True), (513, 2048, False)]
)
def test_a_file_that_fits_into_one_batch_is_imported_in_one_transaction(monkeypatch, lines, line_bytes, is_atomic):
    monkeypatch.undo()
    text = "".join(json.dumps({"key": str(key), "val": ""}).ljust(line_bytes - 1) + "\n" for key in range(lines))
    cluster = Cluster(0)
    list(Importer(cluster, keep=False, first=1).run(io.BytesIO(text.encode())))
    assert len(cluster.state) == lines
    assert (cluster.paths == [TXN, TXN]) == is_atomic
    assert (cluster.sizes == [1, lines]) == is_atomic  # The probe for the leader comes first.


def test_import_finds_the_leader_before_sending_a_large_file_as_one_transaction():
    cluster = Cluster(0)
    lines = "".join(json.dumps({"key": key, "val": "v" * 20_000}) + "\n" for key in "ab")
    list(Importer(cluster, keep=False, first=1).run(io.BytesIO(f"{lines}\n".encode())))
    assert cluster.paths == [TXN, TXN]
    assert cluster.sizes == [1, 2]
    assert sorted(cluster.state) == ["a", "b"]

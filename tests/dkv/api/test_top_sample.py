"""The counting behind ``dkv top``: bounded tables, one node's sample, and the sum of several."""

import random
from collections import Counter

import pytest

from dkv.api.top.sample import KEY_CHARS_MAX, NodeSample, client_key
from dkv.api.top.tallies import BusiestSubjects, RequestCounts
from dkv.protocol import top
from dkv.protocol.command_names import GET, SET, UNKNOWN, WRITING_BATCH, command_of
from dkv.protocol.top import MissingNode, add_up

WEB = client_key("shop", "10.0.0.7", "web%20app")


def rates(rows):
    return {row.name: row.requests_per_s for row in rows}


@pytest.mark.parametrize("seed", range(20))
def test_a_count_is_never_too_high_and_lacks_at_most_what_the_table_says(seed):
    rng = random.Random(seed)
    table = BusiestSubjects(rows_max=16)
    one = RequestCounts()
    one.requests = 1
    exact = Counter()
    for step in range(2000):
        subject = f"{step // 700}/{int(rng.paretovariate(0.5))}"  # The busy subjects change twice.
        times = rng.choice([1, 1, 1, 5])
        table.add(subject, one, times)
        exact[subject] += times
        assert len(table.rows) <= 16
    assert 0 < table.uncounted <= 2 * exact.total() / 16
    for subject, count in exact.items():
        assert count - table.uncounted <= table.rows.get(subject, RequestCounts()).requests <= count


def test_a_key_with_a_fifth_of_the_requests_is_named_among_100_000_others():
    sample = NodeSample(random.Random(0))
    for number in range(100_000):
        sample.add(WEB, GET, 200, 10, [f"user/{number}"], "")
        if number % 4 == 0:
            sample.add(WEB, GET, 200, 10, ["hot"], "")
    result = sample.result("n1", 10.0, {}, {})
    assert (result.keys[0].name, result.keys[0].requests_per_s) == ("hot", 2500)
    assert len(result.keys) == top.ROWS_MAX
    assert 0 < result.uncounted_per_s < 0.002 * result.total.requests_per_s


@pytest.mark.parametrize(
    ("status", "errors"), [(200, 0), (304, 0), (404, 0), (409, 0), (412, 0), (400, 1), (403, 1), (429, 1), (507, 1)]
)
def test_an_answer_such_as_a_missing_key_is_no_error(status, errors):
    sample = NodeSample(random.Random(0))
    sample.add(WEB, SET, status, 10, ["k"], "")
    assert sample.result("n1", 1.0, {}, {}).total.errors_per_s == errors


def test_a_request_counts_for_its_client_its_command_and_its_key_or_prefix():
    sample = NodeSample(random.Random(0))
    sample.add(WEB, SET, 200, 100, ["a:b/c"], "")
    sample.add(WEB, command_of("GET", "/v1/kv"), 200, 50, [], "d/e")
    sample.add(WEB, GET, 200, 10, ["x" * 4000], "")
    sample.add(WEB, UNKNOWN, 429, 0, [], "")
    result = sample.result("n1", 0.5, {WEB: 3}, {WEB: 1})
    (client,) = result.clients
    assert (client.name, client.token, client.address) == ("web app", "shop", "10.0.0.7")
    assert (client.requests_per_s, client.reads_per_s, client.writes_per_s, client.bytes_per_s) == (8, 4, 2, 320)
    assert (client.connections, client.watches) == (3, 1)
    assert rates(result.commands) == {"set": 2, "scan": 2, "get": 2, "unknown": 2}
    assert rates(result.keys) == {"a:b/c": 2, "x" * KEY_CHARS_MAX + "…": 2}
    assert rates(result.folders) == {"a:": 2, "d/": 2}


def test_the_keys_of_large_batches_are_estimated_without_bias():
    sample = NodeSample(random.Random(0))
    keys = ["first/", *(f"rest/{number}" for number in range(99))]
    for _ in range(3000):
        sample.add(WEB, WRITING_BATCH, 200, 1000, keys, "")
    assert rates(sample.result("n1", 1.0, {}, {}).folders) == pytest.approx({"first/": 3000, "rest/": 297_000}, rel=0.1)


def test_samples_add_up_and_keep_an_idle_client_that_leaks_connections():
    samples = []
    for node in ("n2", "n1"):
        sample = NodeSample(random.Random(0))
        for number in range(2 * top.ROWS_MAX):
            sample.add(client_key("", f"10.0.0.{number}", node), GET, 200, 1, ["k"], "")
        sample.add(WEB, GET, 200, 1, ["k"], "")
        sample.add(WEB, GET, 200, 1, ["k"], "")
        samples.append(sample.result(node, 1.0, {client_key("", "10.9.9.9", "leak"): 500}, {}))
    total = add_up(samples, [MissingNode("n3", "it did not answer")])
    assert (total.nodes, total.missing[0].node) == (["n1", "n2"], "n3")
    assert (total.clients[0].name, total.clients[0].requests_per_s) == ("web app", 4)
    assert [client.connections for client in total.clients if client.name == "leak"] == [1000]
    assert len(total.clients) <= top.ROWS_MAX + top.HOLDERS_MAX
    assert rates(total.keys) == {"k": total.total.requests_per_s}

"""Who differs from this node, and when that makes this node the wrong one."""

import pytest

from dkv.kv.commands import Batch, Command, Op, encode_batch
from dkv.kv.state_machine import DIGEST_INTERVAL_ENTRIES, DIGESTS_KEPT, KeyValue
from dkv.sharding.digests import compare, digests_of

MINE = {256: "x", 300: "y"}


@pytest.mark.parametrize(
    ("others", "voters", "agreeing", "dissenting", "contradicted_at"),
    [
        ({"b": {256: "x"}, "c": {300: "y"}}, "abc", "bc", "", None),
        ({"b": {299: "z"}, "c": {299: "z"}}, "abc", "", "", None),
        ({"b": {256: "z"}, "c": {256: "x"}}, "abc", "c", "b", None),
        ({"b": {256: "z"}}, "abc", "", "b", None),
        ({"b": {256: "z"}, "c": {256: "z"}}, "abc", "", "bc", 256),
        ({"b": {256: "x", 300: "z"}, "c": {300: "z"}}, "abc", "", "bc", 300),
        ({"b": {256: "z"}, "c": {256: "w"}}, "abc", "", "bc", None),
        ({"b": {256: "z"}, "c": {300: "z"}}, "abc", "", "bc", None),
        ({"b": {256: "z"}}, "ab", "", "b", None),
        ({"b": {256: "z"}, "c": {256: "z"}}, "abcd", "", "bc", None),
        ({"b": {256: "z"}, "c": {256: "z"}}, "abcde", "", "bc", None),
        ({"b": {256: "z"}, "c": {256: "z"}, "d": {256: "z"}, "e": {256: "x"}}, "abcde", "e", "bcd", 256),
        ({"b": {256: "z"}, "learner": {256: "z"}}, "abc", "", "b", None),
    ],
)
def test_a_nodes_digest_is_contradicted_only_by_a_majority_that_agrees_on_another(
    others, voters, agreeing, dissenting, contradicted_at
):
    assert compare(MINE, others, list(voters)) == (set(agreeing), set(dissenting), contradicted_at)


def test_digests_can_be_compared_between_replicas_at_different_applied_indexes():
    def applied_to(last_index):
        machine = KeyValue()
        for index in range(2, last_index + 1):
            machine.apply(index, encode_batch(Batch(index, [Command(Op.SET, f"k{index % 7}", str(index))])))
        return machine

    last_digested = (DIGESTS_KEPT + 2) * DIGEST_INTERVAL_ENTRIES
    ahead, behind = digests_of(applied_to(last_digested + 9)), digests_of(applied_to(last_digested - 3))
    assert len(ahead) == DIGESTS_KEPT + 1
    assert ahead[last_digested] == applied_to(last_digested).digest()
    assert compare(ahead, {"b": behind}, ["a", "b"]).agreeing == {"b"}
    assert digests_of(KeyValue()) == {}

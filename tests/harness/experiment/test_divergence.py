"""How a difference of digests is explained."""

from dkv_harness.experiment.divergence import Divergence, Row, differences, diverged_pair
from dkv_harness.history.records import Check, NodeSample, Validity

VIOLATION = Check(name="committed prefix", validity=Validity.INVALID, sentence="digests differ")


def test_the_explanation_names_a_differing_key_with_its_value_on_both_nodes():
    rows = differences({"a": Row("1", 5), "b": Row("x", 6, has_ttl=True)}, {"a": Row("1", 5)})
    check = Divergence("n1", "n2", rows).explain(VIOLATION)
    assert check.key == "b"
    assert check.sentence.endswith("differ in 1 key: 'b' is x (revision 6, with a TTL) at n1 and missing at n2")


def test_the_explanation_points_to_other_state_if_digests_differ_but_all_keys_match():
    assert "the same keys, so look at their locks" in Divergence("n1", "n2", {}).explain(VIOLATION).sentence


def test_only_digests_at_the_same_index_are_compared():
    states = {"n1": (8, "a"), "n2": (9, ""), "n3": (9, "b"), "n4": (9, "c")}
    samples = [
        NodeSample(time_s=0, node=node, process="running", applied=applied, digest=digest)
        for node, (applied, digest) in states.items()
    ]
    assert diverged_pair(samples) == (1, "n3", "n4")


def test_long_values_are_shown_from_their_first_difference():
    rows = {"k": tuple(Row(f"{'a' * 100}{middle}{'z' * 100}", 5) for middle in ("ONE", "OTHER"))}
    sentence = Divergence("n1", "n2", rows).explain(VIOLATION).sentence
    assert "aONEz" in sentence
    assert "aOTHERz" in sentence

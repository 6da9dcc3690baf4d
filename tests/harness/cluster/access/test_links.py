"""Which links a partition cuts, what each node is told of them, and that it can be read back."""

import pytest
from dkv_harness.cluster.access import links
from dkv_harness.cluster.access.links import Broken
from dkv_harness.interfaces import Link, MessageKind, Shape
from hypothesis import given
from hypothesis import strategies as st

from dkv.raft.messages import NAMES

NODES = ("n1", "n2", "n3", "n4")
PAIRS = [(a, b) for a in NODES for b in NODES if a != b]


@pytest.mark.parametrize(
    ("groups", "expected"),
    [
        ([["n1"], ["n2"]], {("n1", "n2"), ("n2", "n1")}),
        ([["n1", "n2"], ["n3"]], {("n1", "n3"), ("n3", "n1"), ("n2", "n3"), ("n3", "n2")}),
        ([["n1"], ["n2"], ["n3"]], {pair for pair in PAIRS if "n4" not in pair}),
        ([["n1", "n2"]], set()),
        ([], set()),
    ],
)
def test_a_partition_cuts_exactly_the_links_between_its_sides(groups: list[list[str]], expected: set[Link]) -> None:
    assert links.between(groups) == expected


@pytest.mark.parametrize(
    ("names", "expected"),
    [
        (["n1"], {pair for pair in PAIRS if "n1" in pair}),
        (["n1", "n2"], {pair for pair in PAIRS if "n1" in pair or "n2" in pair}),
        (NODES, set(PAIRS)),
        ([], set()),
    ],
)
def test_isolating_nodes_cuts_their_links_to_all_other_nodes(names: list[str], expected: set[Link]) -> None:
    assert links.around(names, NODES) == expected


def test_a_cut_is_configured_at_both_ends_and_link_shaping_at_the_sender() -> None:
    told = links.documents(NODES, [("n1", "n2")], {("n1", "n2"): Shape(delay_s=0.1), ("n3", "n1"): Shape(loss=0.5)})
    assert told == {
        "n1": {"n2": {"send": {"cut": True, "delay_s": 0.1}}},
        "n2": {"n1": {"receive": {"cut": True}}},
        "n3": {"n1": {"send": {"loss": 0.5}}},
        "n4": {},
    }


def test_link_fault_settings_are_generated_only_for_existing_nodes() -> None:
    assert links.documents(["n1"], [("n1", "n9"), ("n9", "n1")], {}) == {
        "n1": {"n9": {"send": {"cut": True}, "receive": {"cut": True}}}
    }


def test_faults_for_single_message_types_are_keyed_by_message_name() -> None:
    told = links.documents(
        ["n1"], [], {("n1", "n2"): Shape(delay_s=0.1, messages={MessageKind.VOTE: Shape(duplicate=1.0)})}
    )
    assert told == {"n1": {"n2": {"send": {"delay_s": 0.1, "messages": {"Vote": {"duplicate": 1.0}}}}}}


def test_the_harness_and_the_node_use_the_same_message_names() -> None:
    assert set(MessageKind) == set(NAMES.values())


shapes = st.builds(
    Shape,
    messages=st.dictionaries(
        st.sampled_from(MessageKind), st.builds(Shape, loss=st.sampled_from([0.0, 1.0])), max_size=2
    ),
    delay_s=st.sampled_from([0.0, 0.05]),
    loss=st.sampled_from([0.0, 0.2]),
    rate_bytes_s=st.sampled_from([None, 1e6]),
)


@given(cuts=st.sets(st.sampled_from(PAIRS)), shaped=st.dictionaries(st.sampled_from(PAIRS), shapes))
@pytest.mark.slow
def test_link_fault_settings_parse_back_to_the_same_cuts_and_traffic_shaping(
    cuts: set[Link], shaped: dict[Link, Shape]
) -> None:
    whole = {link: shape for link, shape in shaped.items() if shape != Shape()}
    assert links.understood(links.documents(NODES, cuts, shaped)) == Broken(frozenset(cuts), whole)


@given(cuts=st.sets(st.sampled_from(PAIRS)), silent=st.sampled_from(NODES))
def test_a_cut_link_is_recognised_even_if_only_one_end_reports_it(cuts: set[Link], silent: str) -> None:
    told = {node: document for node, document in links.documents(NODES, cuts, {}).items() if node != silent}
    assert links.understood(told).cuts == cuts


def test_explicit_default_values_in_a_fault_document_count_as_no_fault() -> None:
    spelt = {"cut": False, "delay_s": 0.0, "jitter_s": 0.0, "loss": 0.0, "rate_bytes_s": None}
    assert links.understood({"n1": {"n2": {"send": spelt, "receive": spelt}}}) == Broken()


@pytest.mark.parametrize(
    ("broken", "expected"),
    [
        (Broken(), []),
        (Broken(frozenset({("n1", "n2"), ("n2", "n1"), ("n3", "n1")})), ["cut: n1 ↮ n2, n3 ↛ n1"]),
        (Broken(shapes={("n2", "n1"): Shape(delay_s=0.05)}), ["slower by 50 ms: n2 → n1 (slow-link)"]),
        (Broken(shapes=dict.fromkeys(links.both_ways(["n1"], ["n2"]), Shape(reorder=0.1))), ["shaped: n1 ↔ n2"]),
    ],
)
def test_link_faults_are_described_in_readable_sentences(broken: Broken, expected: list[str]) -> None:
    assert broken.sentences() == expected


def test_link_faults_are_described_in_a_json_document() -> None:
    broken = Broken(frozenset({("n1", "n2")}), {("n2", "n1"): Shape(delay_s=0.05)})
    assert broken.document() == {"cut": [["n1", "n2"]], "shaped": [{"from": "n2", "to": "n1", "delay_s": 0.05}]}

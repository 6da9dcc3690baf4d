"""A member that comes back at another address keeps its name; a namesake, or a copy of it, does not get it."""

import pytest

from dkv.gossip.memberlist.events import NameConflict
from dkv.gossip.wire.messages import Ack
from dkv.gossip.wire.particulars import Address
from tests.dkv.gossip.serf_cluster import Cluster
from tests.dkv.gossip.swim_bench import STRANGER, A, Bench, alive

ELSEWHERE = Address("10.0.0.2", 7001)


def without_c(seed: int) -> Cluster:
    cluster = Cluster(seed=seed)
    for name in "abc":
        cluster.add(name, identity=f"{name}.1")
    cluster.join_all()
    cluster.members["c"].serf.set_tags({"id": "c.1", "so": "that its incarnation rises"})
    cluster.run(3)
    cluster.kill("c")
    return cluster


def is_elsewhere(cluster: Cluster, at: str) -> bool:
    addresses = {member.node: member.address for member in cluster.members[at].serf.members()}
    return "c" in cluster.alive_at(at) and addresses["c"] == ELSEWHERE


@pytest.mark.slow
@pytest.mark.parametrize("away_s", [0, 2, 4, 8, 20, 60])
@pytest.mark.parametrize("seed", range(3))
def test_a_member_returning_at_a_new_address_is_accepted_at_once_after_any_absence(seed: int, away_s: float) -> None:
    cluster = without_c(seed)
    cluster.run(away_s)
    cluster.add("c", ELSEWHERE, "c.1").join([cluster.address("a")], cluster.now)
    for seconds in (1.5, 60):
        cluster.run(seconds)
        assert all(is_elsewhere(cluster, at) for at in "abc")


def test_a_node_with_the_same_name_but_another_identity_is_not_accepted_as_moved() -> None:
    cluster = without_c(1)
    cluster.add("c", ELSEWHERE, "c.2").join([cluster.address("a")], cluster.now)
    cluster.run(3)
    assert not any(is_elsewhere(cluster, at) for at in "ab")


@pytest.mark.parametrize("there", ["nobody", "a copy", "ourselves"])
def test_a_moved_member_reports_a_name_conflict_only_if_a_copy_still_answers_at_the_old_address(there: str) -> None:
    bench = Bench("b", meta=b"a.1", identity_in=bytes.decode)
    bench.hear(alive("a", 5, STRANGER, b"a.1"), alive("a", 5, STRANGER, b"a.1"))
    (asked,) = bench.swim.streams_to_open(0.0)
    assert (asked.address, bench.swim.ourselves.incarnation) == (STRANGER, 1)
    answers = {"a copy": Ack(sequence=1), "ourselves": bench.swim.receive_stream(asked.request, A, 0.0)}
    if (answer := answers.get(there)) is None:
        bench.swim.stream_failed(asked.stream, "closed", 0.0)
    else:
        bench.swim.stream_done(asked.stream, answer, 0.0)
    conflict = any(isinstance(event, NameConflict) for event in bench.events())
    assert (conflict, bench.swim.ourselves.incarnation) == ((True, 1) if there == "a copy" else (False, 6))

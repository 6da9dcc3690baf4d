"""The extra steps that a membership change or a leadership transfer needs while links are cut."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace

from dkv_harness.cluster import acts
from dkv_harness.cluster.access.links import Broken, around, both_ways
from dkv_harness.cluster.cluster import ELECTION_S, Cluster
from dkv_harness.errors import Undecided


def wait_for_majority_leader(cluster: Cluster) -> None:
    """If links are cut, wait until the leader of the highest term can reach a majority of the nodes.

    A leader that is cut off takes a while to notice that. The function also returns if there is no such leader after
    ``ELECTION_S``. The caller's command then fails with its own error message.
    """
    if cuts := cluster.operator.links.current().impassable:
        with suppress(Undecided):
            cluster.wait(lambda survey: replace(survey, cuts=cuts).leader is not None, ELECTION_S, "a leader")


@contextmanager
def keeping_isolations(cluster: Cluster) -> Iterator[None]:
    """A context manager for adding a node. It keeps isolated nodes cut off from the new node as well.

    Before the block, the new node does not run yet, so only the isolated nodes are told to cut their links to it. After
    the block, the new node is told to cut the same links.
    """
    roster = cluster.run_dir.load()
    if roster is None or not _isolated(cluster, roster.names):
        yield
        return
    joiner = f"n{roster.next_number}"
    cluster.places(roster.next_number)  # The kernel cuts only the links of a node that has its namespace.
    _cut_off(cluster, roster.names, joiner)
    yield
    _cut_off(cluster, roster.names, joiner)


def _cut_off(cluster: Cluster, members: Sequence[str], joiner: str) -> None:
    with cluster.operator.changing_faults():
        now = cluster.operator.links.current()
        cuts = now.cuts | both_ways(_isolated(cluster, members), [joiner])
        cluster.operator.links.set_links(Broken(cuts, now.shapes))


def _isolated(cluster: Cluster, members: Sequence[str]) -> list[str]:
    """Return the members that the command ``isolate`` has cut off, and whose links are all still cut."""
    asked: set[str] = set()
    for act in acts.read(cluster.run_dir, 0):
        if act.verb == "isolate":
            asked.update(act.nodes)
        elif act.verb == "partition" or (act.verb == "heal" and not act.nodes):
            asked.clear()
    cuts = cluster.operator.links.current().cuts if asked else frozenset()
    return [name for name in members if name in asked and cuts and around([name], members) <= cuts]

"""Reports how many more nodes the cluster can lose, for ``dkv status``, ``dkv nodes`` and ``dkv shards``.

The number is for the worst case. Whichever nodes fail, each Raft group must keep a majority whose members all reach
each other. It is not enough that one member reaches the rest, because that member cannot be elected if its log is
behind.

Take care when rewording the message: ``docs/deploy/roll-out.sh`` parses it, and also the messages of earlier versions.
The script evicts a node that is named between "does not reach" and the first ", and". It also evicts a node if the
message begins by saying that this node is "falling behind".
"""

from collections import Counter
from collections.abc import Collection, Mapping
from typing import Any, NamedTuple

from dkv.client.sync import Client
from dkv.errors import DkvError
from dkv.slots import HOME

Link = tuple[str, str]


class _Faults(NamedTuple):
    """The failed voters and the broken links between voters, as seen by the node that the command has queried."""

    down: set[str]
    """The voters that the queried node cannot reach, and for which nothing shows that they are running."""
    unreported: set[str]
    """The voters that are running, but did not answer the request for their status. Their links' state is unknown."""
    cuts: set[Link]
    """The links between running voters that are down in either direction."""


def tolerance(nodes: Mapping[str, Any], table: Mapping[str, Any]) -> str:
    """Return a message on how many nodes can be lost, given the replies of ``/nodes`` and ``/v1/shards?figures``.

    The number is that of the Raft group with the fewest spare voters. Voters that are unreachable, do not answer or are
    falling behind count as lost. So does one end of each link that is down.
    """
    faults = _faults(nodes, table)
    running = set(nodes["voters"]) - faults.down
    groups = {group["id"]: _voters(group) for group in table.get("groups", ())} | {HOME: nodes["voters"]}
    behind = {group["id"]: group.get("falling_behind", ()) for group in table.get("groups", ())}
    spare: dict[int, int] = {}
    stragglers: set[str] = set()
    for group, voters in groups.items():
        alive = running.intersection(voters)
        late = alive.intersection(behind.get(group) or ())
        stragglers |= late
        spare[group] = _spare(len(voters) // 2 + 1, alive, late | faults.unreported, faults.cuts)
    seen = _losses(nodes["node"], faults, stragglers)
    more = " more" if seen else ""
    if (least := min(spare.values())) >= 0:
        bound = "at most " if least and None in behind.values() else ""  # A group's leader has not reported.
        return f"{seen}the cluster can lose {bound}{least or 'no'}{more} node{'s' * (least != 1)}"
    stopped = [str(group) for group, count in spare.items() if count < 0]
    where = f" in group{'s' * (len(stopped) > 1)} {', '.join(stopped)}" if len(groups) > 1 else ""
    return f"{seen}no majority is left{where}"


def _voters(group: Mapping[str, Any]) -> list[str]:
    """Return a Raft group's voters, as reported by its leader.

    Without such a report, they are derived from the shard table. A membership change that is in progress is then
    treated as not yet made.
    """
    staying = [node for node in group["replicas"] if node not in group.get("adding", ())]
    return group.get("voters") or [*staying, *group.get("removing", ())]


def _faults(nodes: Mapping[str, Any], table: Mapping[str, Any]) -> _Faults:
    voters = set(nodes["voters"])
    running = {member["id"] for member in nodes["members"] if member["reachable"]}
    reports = {report["id"]: report for report in table.get("nodes", ())}
    cuts: set[Link] = set()
    for name, report in reports.items():  # Older versions report no links.
        peers = reports.keys() & report.get("unreached", ())
        peers.update(report.get("links_down", ()))
        running |= peers
        cuts.update((min(name, peer), max(name, peer)) for peer in peers)
    unreported = (voters & running) - reports.keys() if reports else set()
    return _Faults(voters - running, unreported, _among(voters, cuts))


def _spare(majority: int, alive: set[str], doubtful: set[str], cuts: set[Link]) -> int:
    """Return how many more of a Raft group's ``alive`` voters may fail, or -1 if it has no majority even now.

    ``cuts`` are the broken links between voters. ``doubtful`` are the alive voters that cannot be relied on. They are
    not counted when computing how many may fail, but they are counted when deciding whether there is a majority now.
    """
    cut_counts = _cut_counts(alive, cuts)
    if all(len(alive) - cut_counts[node] < majority for node in alive):
        return -1
    connected = alive - doubtful
    while cut_counts := _cut_counts(connected, cuts):
        connected.remove(max(sorted(cut_counts), key=cut_counts.__getitem__))
    return max(0, len(connected) - majority)


def _among(nodes: set[str], links: set[Link]) -> set[Link]:
    return {link for link in links if nodes.issuperset(link)}


def _cut_counts(nodes: set[str], cuts: set[Link]) -> Counter[str]:
    return Counter(end for link in _among(nodes, cuts) for end in link)


def _losses(witness: str, faults: _Faults, stragglers: set[str]) -> str:
    """Return the beginning of the fault tolerance message, which lists the nodes and links that count as lost.

    Scripts depend on the order of its clauses.
    """
    clauses = []
    if faults.down:
        clauses.append(f"{witness} does not reach {', '.join(sorted(faults.down))}")
    if faults.cuts:
        subject = "the link" if len(faults.cuts) == 1 else "the links"
        pairs = [f"between {one} and {other}" for one, other in faults.cuts]
        clauses.append(f"{subject} {_with_verb(pairs, 'is', 'are')} down")
    if silent := faults.unreported.difference(stragglers, *faults.cuts):
        clauses.append(f"{_with_verb(silent, 'does', 'do')} not answer")
    if stragglers:
        clauses.append(f"{_with_verb(stragglers, 'is', 'are')} falling behind")
    return f"{', and '.join(clauses)}: " if clauses else ""


def _with_verb(subjects: Collection[str], singular: str, plural: str) -> str:
    return f"{', '.join(sorted(subjects))} {singular if len(subjects) == 1 else plural}"


def ask_tolerance(client: Client) -> str:
    """Query the cluster, and return the message that says how many more nodes it can lose (see ``tolerance``).

    An error is returned as a message too, so that the command does not fail after it has printed its main output.
    """
    try:
        return tolerance(client.nodes(), client.shards(figures=True))
    except DkvError as error:
        return f"what the cluster can lose is not known: {error.message}"

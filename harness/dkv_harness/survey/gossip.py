"""How the nodes see one another by gossip, from the bodies of their ``GET /nodes``."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import Any

Seen = Mapping[str, tuple[str, ...]]
"""How the nodes see one member: for each gossip status (alive, leaving, left, failed), the nodes that report it."""
LEFT = "left"


@dataclass(frozen=True, slots=True)
class Stranger:
    """A member of the Serf cluster that the testbed did not start: an agent, or a node that was started by hand."""

    name: str
    address: str
    tags: Mapping[str, str]
    seen: Seen


@dataclass(frozen=True, slots=True)
class Sightings:
    """How gossip sees each of the testbed's ``nodes``, by name, and the ``foreign_nodes`` that have not left."""

    nodes: Mapping[str, Seen] = field(default_factory=dict)
    strangers: tuple[Stranger, ...] = ()


def sightings(ours: Collection[str], views: Mapping[str, Any]) -> Sightings:
    """Combine the nodes' views of the gossip membership into one ``Sightings``. A malformed view is ignored.

    ``views`` has the body of each node's ``GET /nodes``, and ``ours`` has the names of the testbed's nodes. Both the
    "members" and the "others" of a body are read, because a node that is joining or leaving is listed under "others".

    A node's view of itself is used only if no other node reports on it, because a node that is cut off still sees
    itself as alive.
    """
    seen: dict[str, dict[str, list[str]]] = {}
    facts: dict[str, Mapping[str, Any]] = {}
    for seer, view in sorted(views.items()):
        for name, fact in (*_members(view), *_others(view)):
            seen.setdefault(name, {}).setdefault(str(fact.get("status")), []).append(seer)
            facts[name] = {**facts.get(name, {}), **fact}
    opinions = {name: _by_others(name, statuses) for name, statuses in seen.items()}
    return Sightings(
        {name: opinions[name] for name in ours if name in opinions},
        tuple(
            Stranger(name, str(facts[name].get("address", "")), dict(facts[name].get("tags") or {}), statuses)
            for name, statuses in sorted(opinions.items())
            if name not in ours and statuses.keys() != {LEFT}
        ),
    )


def statuses(view: Any) -> dict[str, str]:
    """Return the gossip status of each member by its name, from the body of one node's ``GET /nodes``."""
    return {name: str(fact.get("status")) for name, fact in (*_members(view), *_others(view))}


def decisions(view: Any) -> tuple[Mapping[str, Any], ...]:
    """Return the leader's automatic membership changes, newest last, from the body of its ``GET /nodes``."""
    return tuple(_rows(view, "autopilot"))


def described(seen: Seen) -> str:
    """Format a gossip state: ``alive``, or ``alive 3, failed 1`` if the nodes disagree, or "" if none knows."""
    ordered = sorted(seen, key=lambda status: (-len(seen[status]), status))
    return ordered[0] if len(ordered) == 1 else ", ".join(f"{status} {len(seen[status])}" for status in ordered)


def _members(view: Any) -> list[tuple[str, Mapping[str, Any]]]:
    return [(str(row.get("id")), row["gossip"]) for row in _rows(view, "members") if _is_a_row(row.get("gossip"))]


def _others(view: Any) -> list[tuple[str, Mapping[str, Any]]]:
    return [(str(row.get("name")), row) for row in _rows(view, "others")]


def _rows(view: Any, name: str) -> list[Mapping[str, Any]]:
    rows = view.get(name) if _is_a_row(view) else None
    return [row for row in rows if _is_a_row(row)] if isinstance(rows, list) else []


def _is_a_row(value: Any) -> bool:
    return isinstance(value, Mapping)


def _by_others(name: str, seen: Mapping[str, list[str]]) -> Seen:
    others = {status: tuple(seer for seer in seers if seer != name) for status, seers in seen.items()}
    return {status: seers for status, seers in others.items() if seers} or {
        status: tuple(seers) for status, seers in seen.items()
    }

"""Resolves a *selector*, such as ``leader``, ``minority`` or ``n1,n2``, into the names of nodes. It does no I/O.

A selector is a list of terms, each a member's name or a role. The nodes for a role are taken from ``candidates``, the
members that the subcommand can act on, so that ``kill any`` never picks a dead node. The sizes of ``minority`` and
``majority`` are computed from all members, as a quorum is.

All selectors of one command are resolved together. A role that picks at random gets nodes that no other term has
selected, so ``follower,follower`` is two nodes. Names, leaders and ``all`` involve no choice, and may overlap.

``preferred`` lists sets of nodes, the most preferred first. A role that picks at random takes other candidates only if
these sets run out.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping, Sequence
from typing import TYPE_CHECKING

from dkv.slots import HOME
from dkv_harness.errors import Refused, UsageError

if TYPE_CHECKING:
    import random

ROLES = ("leader", "follower", "any", "minority", "majority", "all")
_BY_LEADER = ("leader", "follower")


class NoCandidate(Refused):
    """Raised if no node is eligible for a selector's role. A caller may catch it to give a more specific reason."""


def asks_who_leads(selector: str, members: Sequence[str]) -> bool:
    """Whether the selector's meaning depends on which node leads."""
    return any(term in _BY_LEADER and term not in members for term in _terms(selector))


def asks_for_all(selector: str) -> bool:
    return "all" in _terms(selector)


def split_services(selector: str, services: Collection[str]) -> tuple[list[str], str]:
    """Return the services that a selector names, and the rest of the selector."""
    terms = _terms(selector)
    named = [name for name in services if name in terms]
    return named, ",".join(term for term in terms if term not in services) if named else selector


def rolling_order(selector: str, names: Sequence[str], leader: str | None) -> list[str]:
    """Return the order in which ``roll`` restarts the selected nodes.

    If the selector is ``all``, the leader comes last, as in a rolling upgrade.
    """
    return sorted(names, key=lambda name: asks_for_all(selector) and name == leader)


def groups_named(selector: str) -> list[int]:
    """Return the numbers of the Raft groups whose leaders the selector names, such as 3 for ``leader:3``."""
    return [int(match[1]) for term in _terms(selector) if (match := re.fullmatch(r"leader:([0-9]{1,9})", term))]


def draws(selector: str, members: Sequence[str]) -> bool:
    """Whether the selector has a role whose nodes are chosen at random."""
    return any(term in ("follower", "any", "minority", "majority") and term not in members for term in _terms(selector))


def select(
    selector: str,
    members: Sequence[str],
    leader: str | None,
    rng: random.Random,
    candidates: Sequence[str] | None = None,
    group_leaders: Mapping[int, str | None] | None = None,
) -> list[str]:
    """Return the nodes that one selector selects. See ``select_together``."""
    return select_together([selector], members, leader, rng, candidates, group_leaders)[0]


def select_together(
    selectors: Sequence[str],
    members: Sequence[str],
    leader: str | None,
    rng: random.Random,
    candidates: Sequence[str] | None = None,
    group_leaders: Mapping[int, str | None] | None = None,
    preferred: Sequence[Collection[str]] = (),
    removed: Collection[str] = (),
) -> list[list[str]]:
    """Resolve several node selectors at once. Return one list of node names per selector, ordered as in ``members``.

    A selector is a comma-separated list of node names and roles, such as ``n1,follower``. Raises UsageError for an
    unknown name, and Refused if too few nodes currently have a role.

    ``removed`` lists the nodes that are no longer members of the cluster. Roles that pick at random, such as
    ``minority``, ignore these nodes. ``all`` still selects them, because the testbed drops a removed node from its list
    only when that node is started.
    """
    able = members if candidates is None else candidates
    terms = [(place, term) for place, selector in enumerate(selectors) for term in _terms(selector)]
    chosen: list[set[str]] = [set() for _ in selectors]
    taken: set[str] = set()
    for place, term in sorted(terms, key=lambda each: _freedom(each[1], members)):
        if term in members:  # A node may be called "any", and its name takes precedence over the role.
            names = [term]
        elif groups := groups_named(term):
            names = [_able_leader(_leader_of(groups[0], group_leaders or {HOME: leader}), able)]
        elif term == "leader":
            names = [_able_leader(leader, able)]
        else:
            remaining = [name for name in members if name not in removed]
            free = [name for name in able if (name not in taken and name not in removed) or term == "all"]
            names = _sample(*_pool(term, remaining, free, leader), preferred, rng)
        chosen[place].update(names)
        taken.update(names)
    for selector, its in zip(selectors, chosen, strict=True):
        if not its:
            raise Refused(f"{selector!r} selects no node (members: {_listed(members)})")
    return [[name for name in members if name in its] for its in chosen]


def _terms(selector: str) -> list[str]:
    if not isinstance(selector, str):  # Tests pass their own values.
        raise TypeError(f'nodes are selected by one string, such as "leader" or "n1,n2", and not by {selector!r}')
    return [term for part in selector.split(",") if (term := part.strip())]


def _freedom(term: str, members: Sequence[str]) -> int:
    """Return a sort key for one comma-separated part (``term``) of a node selector, such as ``n1`` or ``any``.

    Parts with fewer eligible nodes are resolved first, so that a random pick never takes a node that a later part
    needs.
    """
    if term in members:
        return 0
    return {"follower": 1, "any": 2, "minority": 2, "majority": 2, "all": 3}.get(term, 0)


def _pool(role: str, members: Sequence[str], free: Sequence[str], leader: str | None) -> tuple[list[str], int]:
    """Return the nodes that are eligible for a selector's role, such as ``follower``, and how many the role selects."""
    if role not in ROLES:
        roles = _listed((*ROLES, "leader:GROUP"))
        raise UsageError(
            f"no node and no role is called {role!r}: the nodes are {_listed(members)}, and the roles are {roles}"
        )
    pool = [name for name in free if name != leader or role != "follower"]
    count = {"minority": (len(members) - 1) // 2, "majority": len(members) // 2 + 1, "all": len(pool)}.get(role, 1)
    if count == 0 and role == "minority":
        raise Refused("'minority' selects no node in a cluster of fewer than three")
    if not pool:
        raise NoCandidate(
            f"{role!r} selects no node: every node is in the wrong state or role for this command, or is already "
            "selected"
        )
    if count > len(pool):
        raise Refused(
            f"{role!r} needs {count} nodes, but the command can act only on {_listed(pool)}: nothing was done"
        )
    return pool, count


def _sample(pool: Sequence[str], count: int, preferred: Sequence[Collection[str]], rng: random.Random) -> list[str]:
    chosen: list[str] = []
    for wanted in (*preferred, pool):
        left = [name for name in pool if name in wanted and name not in chosen]
        chosen += rng.sample(left, min(len(left), count - len(chosen)))
    return chosen


def _leader_of(group: int, leaders: Mapping[int, str | None]) -> str:
    if group not in leaders:
        raise UsageError(f"there is no group {group}: this cluster has {', '.join(map(str, leaders))}")
    if (leader := leaders[group]) is None:
        raise Refused(f"there is no leader of group {group}; `dkv-harness status` shows why")
    return leader


def _able_leader(leader: str | None, able: Sequence[str]) -> str:
    if leader is None:
        raise Refused("there is no leader; `dkv-harness status` shows why")
    if leader not in able:
        raise Refused(
            f"the leader, {leader}, is not in a state that allows this command; `dkv-harness status` shows its state"
        )
    return leader


def _listed(names: Sequence[str]) -> str:
    return ", ".join(names) or "none"

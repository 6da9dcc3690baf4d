"""Resolves a *selector*, such as ``leader``, ``minority`` or ``n1,n2``, into the names of nodes. It does no I/O.

A name must be a member's. A role is filled from ``candidates``, the members that the subcommand can act on, so that
``kill any`` never picks a dead node. The sizes of ``minority`` and ``majority`` are counted over all members, as a
quorum is.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING

from dkv.slots import HOME
from dkv_harness.errors import Refused, UsageError

if TYPE_CHECKING:
    import random

_Choice = Callable[[Sequence[str], Sequence[str], str | None, "random.Random"], list[str]]
"""A function that fills one role: it takes (members, candidates, leader, rng) and returns the chosen names."""


def asks_who_leads(selector: str, members: Sequence[str]) -> bool:
    """Whether the selector's meaning depends on which node leads."""
    return any(term in _BY_LEADER and term not in members for term in _terms(selector))


def groups_named(selector: str) -> list[int]:
    """Return the groups whose leaders the selector asks for, as ``leader:3`` does."""
    return [int(match[1]) for term in _terms(selector) if (match := re.fullmatch(r"leader:([0-9]{1,9})", term))]


def select(
    selector: str,
    members: Sequence[str],
    leader: str | None,
    rng: random.Random,
    candidates: Sequence[str] | None = None,
    group_leaders: Mapping[int, str | None] | None = None,
) -> list[str]:
    """Return the nodes that a comma-separated list of names and roles selects, each once, in the members' order.

    Raises UsageError for an unknown name, and Refused if no node has a role at the moment.
    """
    able = members if candidates is None else candidates
    chosen: set[str] = set()
    for term in _terms(selector):
        if groups := groups_named(term):
            chosen.update(_leader(members, able, _leader_of(groups[0], group_leaders or {HOME: leader}), rng))
        else:
            chosen.update(_pick(term, members, able, leader, rng))
    if not chosen:
        raise Refused(f"{selector!r} selects no node (members: {_listed(members)})")
    return [name for name in members if name in chosen]


def _terms(selector: str) -> list[str]:
    return [term for part in selector.split(",") if (term := part.strip())]


def _pick(term: str, members: Sequence[str], able: Sequence[str], leader: str | None, rng: random.Random) -> list[str]:
    if term in members:  # A node may be called "any", and its name takes precedence over the role.
        return [term]
    if term not in _ROLES:
        roles = _listed((*ROLES, "leader:GROUP"))
        raise UsageError(f"no node and no role is called {term!r}: nodes are {_listed(members)}, roles {roles}")
    return _ROLES[term](members, able, leader, rng)


def _leader_of(group: int, leaders: Mapping[int, str | None]) -> str:
    if group not in leaders:
        raise UsageError(f"there is no group {group}: this cluster has {', '.join(map(str, leaders))}")
    if (leader := leaders[group]) is None:
        raise Refused(f"there is no leader of group {group}; `dkv-harness status` tells why")
    return leader


def _leader(_: Sequence[str], able: Sequence[str], leader: str | None, __: random.Random) -> list[str]:
    if leader is None:
        raise Refused("there is no leader; `dkv-harness status` tells why")
    if leader not in able:
        raise Refused(f"the leader, {leader}, is not in a state that allows this")
    return [leader]


def _follower(_: Sequence[str], able: Sequence[str], leader: str | None, rng: random.Random) -> list[str]:
    return _some([name for name in able if name != leader], 1, rng, "follower")


def _any(_: Sequence[str], able: Sequence[str], __: str | None, rng: random.Random) -> list[str]:
    return _some(able, 1, rng, "any")


def _minority(members: Sequence[str], able: Sequence[str], _: str | None, rng: random.Random) -> list[str]:
    return _some(able, (len(members) - 1) // 2, rng, "minority")


def _majority(members: Sequence[str], able: Sequence[str], _: str | None, rng: random.Random) -> list[str]:
    return _some(able, len(members) // 2 + 1, rng, "majority")


def _all(_: Sequence[str], able: Sequence[str], __: str | None, rng: random.Random) -> list[str]:
    return _some(able, len(able), rng, "all")


_ROLES: dict[str, _Choice] = {
    "leader": _leader,
    "follower": _follower,
    "any": _any,
    "minority": _minority,
    "majority": _majority,
    "all": _all,
}
ROLES = tuple(_ROLES)
_BY_LEADER = ("leader", "follower")


def _some(able: Sequence[str], count: int, rng: random.Random, role: str) -> list[str]:
    if not able or count == 0:
        raise Refused(f"{role!r} selects no node that this could be done to")
    return rng.sample(list(able), min(count, len(able)))


def _listed(names: Sequence[str]) -> str:
    return ", ".join(names) or "none"

"""Which of the mutants in a run may have caused a violation, by the keys on which they acted. No I/O."""

import re
from collections.abc import Mapping, Sequence

from dkv_harness.history.records import Check

from tests.zoo.effects import Effects
from tests.zoo.mutants import SCORED


def culprit(check: Check, effects: Effects) -> str | None:
    """The mutant that acted on a key of the violation, if no other can have."""
    keys = _keys_of(check)
    possible = [name for name, touched in effects.items() if _meets(touched, keys) or _has_prefix_of(touched, keys)]
    if len(possible) == 1 and _meets(effects[possible[0]], keys):
        return possible[0]
    return None


def ranked(check: Check, effects: Effects, unnoticed: Mapping[str, int]) -> list[str]:
    """All mutants that acted, the likeliest first. ``unnoticed`` counts the valid runs in which each has acted.

    This is a guess, which orders the replays and credits nobody.
    """

    def likelihood(name: str) -> int:
        return _fit(name, check, effects) - min(unnoticed.get(name, 0), 4)

    return sorted(effects, key=likelihood, reverse=True)


def likeliest_check(name: str, checks: Sequence[Check], effects: Effects) -> Check:
    """Guess which of a run's violations a named mutant has caused. This labels a finding, and changes no score."""
    if name not in effects:
        return checks[0]
    return max(checks, key=lambda check: _fit(name, check, effects))


def _fit(name: str, check: Check, effects: Effects) -> int:
    """How well a mutant's keys and description match a violation."""
    keys = _keys_of(check)
    shared = _stems(f"{check.name} {check.sentence}") & _stems(f"{name} {SCORED[name].sentence}")
    nearness = 6 if _meets(effects[name], keys) else 3 * _has_prefix_of(effects[name], keys)
    return nearness + len(shared)


def _keys_of(check: Check) -> set[str]:
    """The key that the violation is about, or else all words of its sentence that may be keys."""
    if check.key:
        return {check.key}
    return set(re.findall(r"[\w/{}-]+", check.sentence))


def _meets(touched: set[str], keys: set[str]) -> bool:
    """Whether one of ``keys`` was touched. A script's violation may name only its folder, which stands for its keys."""
    folders = tuple(key for key in keys if key.endswith("/") and key != "/")
    return bool(touched & keys) or any(each.startswith(folders) for each in touched)


def _has_prefix_of(touched: set[str], keys: set[str]) -> bool:
    prefixes = tuple(each[:-1] for each in touched if each.endswith("*"))
    return any(key.startswith(prefixes) for key in keys)


def _stems(text: str) -> set[str]:
    return set(re.findall(r"\b[a-z]{4}", text.lower())) - {"that", "with", "afte", "whic", "from"}

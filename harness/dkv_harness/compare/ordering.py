"""Finds the order of a history whose runs a shell has sorted by their names, with build 10 before build 9. Pure."""

import re
from collections.abc import Sequence

_NUMBER = re.compile(r"([0-9]+)")


def by_number(names: Sequence[str], dates: Sequence[str]) -> list[int] | None:
    """Return the places of the runs in the order of their numbers, or None if the order given is the user's.

    That order must be alphabetical, and the dates must contradict it but agree with the numbers. An unknown date is "",
    as for a test that left no result. It may be the newest, so then the dates need only agree with the numbers.
    """
    numbers = _numbers(names)
    if numbers is None or not _is_alphabetical(names) or (all(dates) and are_in_order(dates)):
        return None
    places = sorted(range(len(names)), key=numbers.__getitem__)
    return places if places != sorted(places) and are_in_order([dates[place] for place in places]) else None


def are_in_order(dates: Sequence[str]) -> bool:
    known = [date for date in dates if date]
    return known == sorted(known)


def _numbers(names: Sequence[str]) -> list[int] | None:
    """Return the one number in which the names differ, or None if they differ in anything else."""
    parts = [_NUMBER.split(name) for name in names]
    if len({len(each) for each in parts}) != 1:
        return None
    differing = [column for column in zip(*parts, strict=True) if len(set(column)) > 1]
    if len(differing) != 1 or not _NUMBER.fullmatch(differing[0][0]):
        return None
    return [*map(int, differing[0])]


def _is_alphabetical(names: Sequence[str]) -> bool:
    """In most locales, a shell ignores punctuation when it sorts."""
    return [*names] in (sorted(names), sorted(names, key=lambda name: re.sub(r"[\W_]", "", name)))

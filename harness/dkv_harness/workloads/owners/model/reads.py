"""Checks the answers to gets, waits, scans and counts against the model. Each function raises ``Broken``.

The model's timeline numbers the successive states of the keys that one client (the owner) writes. A read may show any
state from its time window. So the value that it returns for each key must match at least one of those states. If the
read is meant to be atomic, one state must match all keys.

For example, a batch changes both a and b from 1 to 2, which leads from state 7 to state 8. A concurrent read returns a
= 2, which matches only state 8, and b = 1, which matches only state 7. So the read has seen half of the batch.

A set of states is stored as a bit mask, because a stale scan can involve thousands of keys and thousands of states.
"""

import math
from collections import Counter
from collections.abc import Collection
from itertools import pairwise

from dkv_harness.workloads.owners.model.operations import Item, Items, Listing, Window
from dkv_harness.workloads.owners.model.promises import Broken, Promise
from dkv_harness.workloads.owners.model.timeline import Row, Timeline

ESTIMATE_S = 2.0
"""The tolerance for the remaining TTL that a read returns.

That TTL is only a node's estimate, and moving the key to another group may add a second.
"""


class Miscount(Broken):
    """A wrong count or folder. Its answer does not show which key under ``prefix`` is at fault; see ``blame_key``."""

    def __init__(self, sentence: str, prefix: str, window: Window) -> None:
        super().__init__(Promise.COUNTS, sentence)
        self.prefix = prefix
        self.window = window


def judge_items(timeline: Timeline, window: Window, items: Items, request: str = "read") -> None:
    states = timeline.states(window)
    is_one_state = window.is_one_state and _are_atomic(timeline, states)
    common = _bits(states)
    timeline.tally.counts[window.promise] += 1
    for key, item in items.items():
        common &= _fitting_states(timeline, window, states, key, item, request)
        if is_one_state and len(items) > 1:
            template = "a {} shows {!r} as {}, but the keys before it as they were at another time"
            timeline.tally.expect(Promise.ONE_STATE, common, template, request, key, item or "missing")
    if window.is_linearizable and is_one_state and common == _bits(states[-1:]):
        step = timeline.steps[states[-1]]  # Later reads must show this write too, although it may still be open.
        step.known_s = min(step.known_s, window.until_s)


def judge_awaited(timeline: Timeline, window: Window, key: str, item: Item | None) -> None:
    """Check the key's state that a wait request returned.

    Unlike a get, a wait may also have seen the key between two commands of a batch.
    """
    written = timeline.states(window)[1:]
    for state, row in timeline.versions.get(key, ()):
        if state in written and _objection(window, row, item) is None:
            return
    judge_items(timeline, window, {key: item}, "wait")


def judge_listing(timeline: Timeline, window: Window, listing: Listing) -> None:
    expect = timeline.tally.expect
    keys = [key for key, _ in listing.items]
    for names in (keys, listing.folders):
        for before, name in pairwise([listing.after, *names]):  # Code points sort as their UTF-8 does.
            is_in_place = before < name and name.startswith(listing.prefix)
            expect(Promise.SCANS, is_in_place, "a scan of {!r} has {!r} after {!r}", listing.prefix, name, before)
    for key in keys:
        if _folder_of(key, listing):
            raise Broken(Promise.COUNTS, f"a list of {listing.prefix!r} has {key!r} in place of its folder")
    last = max([listing.after, *keys, *listing.folders])
    items: dict[str, Item | None] = dict(listing.items)
    folders: dict[str, list[str]] = {folder: [] for folder in listing.folders}
    for key in timeline.keys(listing.prefix):
        folder = _folder_of(key, listing)
        if key <= listing.after or ((folder or key) > last and not listing.is_complete):
            continue
        if folder:
            folders.setdefault(folder, []).append(key)
        else:
            items.setdefault(key, None)
    judge_items(timeline, window, items, "scan")
    for folder, its_keys in folders.items():
        least, most = _bounds(_presences(timeline, window, its_keys), timeline.states(window))
        timeline.tally.counts[Promise.COUNTS] += 1
        if folder in listing.folders and not most:
            raise Miscount(f"the folder {folder!r} is listed, but has no keys", folder, window)
        if folder not in listing.folders and least:
            raise Miscount(f"the folder {folder!r} is not listed, but has {least} keys", folder, window)


def judge_count(timeline: Timeline, window: Window, prefix: str, count: int) -> None:
    states = timeline.states(window)
    presences = _presences(timeline, window, timeline.keys(prefix))
    if window.is_one_state and window.is_linearizable and _are_atomic(timeline, states):
        bounds = {_bounds(presences, range(state, state + 1)) for state in states}
    else:
        bounds = {_bounds(presences, states)}
    timeline.tally.counts[Promise.COUNTS] += 1
    if not any(least <= count <= most for least, most in bounds):
        raise Miscount(f"{prefix!r} counts {count} keys, outside the bounds {bounds}", prefix, window)


def blame_key(timeline: Timeline, miscount: Miscount, scanned: Collection[str]) -> None:
    """Name the key that explains a wrong count, if a later scan of all keys under its prefix shows one.

    Only keys that were not written since the count can tell, and the one that was written last is the likeliest.
    """
    window = miscount.window
    first_state = timeline.states(window).start
    for key in sorted(timeline.keys(miscount.prefix), key=lambda key: -timeline.versions[key][-1][0]):
        state, row = timeline.versions[key][-1]
        if state > first_state:
            continue
        if key in scanned and (row is None or row.was_gone(window.since_s)):
            miscount.blame(key, f"a later scan has {key!r}, which was {'deleted' if row is None else 'due to expire'}")
            return
        if key not in scanned and row is not None and not row.may_be_gone(window.answered_s):
            miscount.blame(key, f"a later scan lacks {key!r}, which had {row}")
            return


def _fitting_states(
    timeline: Timeline, window: Window, states: range, key: str, item: Item | None, request: str
) -> int:
    """Return the set of states, as a bit mask, in which the key could have been read as ``item``.

    Raises ``Broken`` if there is no such state.
    """
    rows = [*timeline.rows(key, states)]
    fitting = 0
    objections = []
    for row, its_states in rows:
        if promise := _objection(window, row, item):
            objections.append(promise)
        else:
            fitting |= _bits(its_states)
    if not fitting:
        had = "; before that ".join(str(row or "no value") for row, _ in rows[:3])
        shown = f"a {request} at {window.answered_s:.3f} s shows {key!r} as {item or 'missing'}"
        raise Broken(objections[0], f"{shown}, but it had {had}")
    if window.is_linearizable and len(rows) == 1 and (row := rows[0][0]):
        _follow_lifetime(timeline, window, key, row, item)
    return fitting


def _objection(window: Window, row: Row | None, item: Item | None) -> Promise | None:
    """Return the guarantee that is violated if a read returns ``item`` for a key whose model state is
    ``row``, or None.
    """
    if item is None:
        if row is None or row.may_be_gone(window.answered_s):
            return None
        return window.promise  # The key may have been lost or skipped: nothing shows that it has expired.
    if row is None or item.revision != row.revision:
        return window.promise
    if item.value not in (None, row.value) or item.created not in (None, row.created):
        return window.promise
    if window.is_linearizable and row.was_gone(window.since_s):
        return Promise.EXPIRY
    least_s = most_s = math.inf
    if row.lifetime is not None:
        least_s = row.lifetime.least_left_s(window.answered_s) - ESTIMATE_S
        most_s = row.lifetime.ttl_s + ESTIMATE_S
    if item.ttl_s is not None and not least_s <= item.ttl_s <= most_s:
        return Promise.TTL
    return None


def _follow_lifetime(timeline: Timeline, window: Window, key: str, row: Row, item: Item | None) -> None:
    """Use a linearizable read of ``key`` to check and update the bounds on when the key expires.

    Call it only if ``row`` is the only version of the key that the read can have seen.
    """
    lifetime = row.lifetime
    if lifetime is None:
        return
    if item is None:
        lifetime.note_gone(window.answered_s)
        return
    if not (window.is_strong and lifetime.note_alive(window.since_s, window.answered_s)):
        return
    expect = timeline.tally.expect
    expect(Promise.EXPIRY, lifetime.most_left_s >= 0, "at {:.3f} s {!r} still has {}", window.since_s, key, row)
    if item.ttl_s is not None and not timeline.is_sharded:  # Each move of a key adds the time that its copy takes.
        is_running_out = item.ttl_s <= lifetime.most_left_s
        expect(Promise.TTL, is_running_out, "at {:.3f} s {!r} is {}, but it has {}", window.since_s, key, item, row)


def _presences(timeline: Timeline, window: Window, keys: list[str]) -> Counter[tuple[int, int]]:
    """Group ``keys`` by the states of the model in which they exist, and count the keys in each group.

    A group is identified by two bit masks: the states in which its keys must exist, and the states in which they may
    exist.
    """
    states = timeline.states(window)
    presences = Counter[tuple[int, int]]()
    for key in keys:
        must = may = 0
        for row, its_states in timeline.rows(key, states):
            if row is None or (window.is_linearizable and row.was_gone(window.since_s)):
                continue
            may |= _bits(its_states)
            if not row.may_be_gone(window.answered_s):
                must |= _bits(its_states)
        presences[must, may] += 1
    return presences


def _bounds(presences: Counter[tuple[int, int]], states: range) -> tuple[int, int]:
    """Return the minimum and the maximum count of keys that a read may return if it saw any of ``states``.

    The minimum counts the keys that must exist in all of those states. The maximum counts the keys that may exist in
    any of them.
    """
    wanted = _bits(states)
    least = most = 0
    for (must, may), keys in presences.items():
        if must & wanted == wanted:
            least += keys
        if may & wanted:
            most += keys
    return least, most


def _are_atomic(timeline: Timeline, states: range) -> bool:
    return all(timeline.steps[state].is_atomic for state in states[1:])


def _bits(states: range) -> int:
    return (1 << states.stop) - (1 << states.start)


def _folder_of(key: str, listing: Listing) -> str:
    """Return the folder under which a listing with a delimiter groups ``key``, or "" if it lists the key itself."""
    if not listing.delimiter:
        return ""
    name, delimiter, _ = key.removeprefix(listing.prefix).partition(listing.delimiter)
    return listing.prefix + name + delimiter if delimiter else ""

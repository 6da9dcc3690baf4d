"""The steps of ``undo``, which writes back what one request changed in kept keys. Does no I/O.

A key counts as changed since the request if it no longer has the value that the request left. Revisions cannot tell
that, because a set of an equal value raises them too. They only guard the time between this module's read and write.

Invariant: a key that has its earlier value already is left alone. So an undo that ended early can be repeated.
"""

from collections.abc import Iterator, Sequence
from datetime import UTC, datetime
from enum import Enum, auto
from itertools import batched, groupby
from operator import attrgetter
from typing import Final

import msgspec

from dkv.client.requests import calls
from dkv.client.requests.calls import Command, Steps
from dkv.client.requests.changes import Listing, begins_with, is_recorded_since, reading_new_value, value_before
from dkv.client.requests.txn import Delete, Set
from dkv.client.session import Session
from dkv.errors import BadArgument, DkvError, KeyNotFound, Outcome, TxnFailed, UnknownOutcome
from dkv.notation import counted, keys_text, local_text, quoted, quoted_list
from dkv.protocol.changes import Change, ChangedValue, ChangePage, changed_value
from dkv.protocol.progress import without_denial

TXN_KEYS_MAX: Final = 128
"""The most comparisons that a node accepts in one transaction."""

TXN_BYTES_MAX: Final = 2 * 1024 * 1024 - 8 * 1024
"""The size of a log entry, less the space for the transaction's id and author."""

KEY_OVERHEAD_BYTES: Final = 64
"""An upper bound for what a key's comparison and command take in a log entry, besides their strings."""

READ_KEYS_MAX: Final = 16
"""How many keys are read at once. Even the largest values then fit into a reply of 32 MiB."""


class UndoneChange(msgspec.Struct, frozen=True):
    """One key that an undo writes. ``old`` is what the key held before the undo, and ``new`` is what it gets back."""

    key: str
    old: ChangedValue | None
    new: ChangedValue | None


class Undo(msgspec.Struct, frozen=True):
    """The ``changes`` that take back the request which ``author`` sent at ``time``.

    ``expired`` names the keys that get no value back, because their TTL has run out since. The undo is atomic unless it
    takes several ``transactions``. ``may_be_partial`` says that the request may have changed more keys under the
    prefix, since no rule has recorded all of them from its time on.
    """

    time: datetime
    author: str
    changes: list[UndoneChange]
    expired: list[str]
    transactions: int
    may_be_partial: bool = False


class KeyState(Enum):
    """How a key's present value relates to the request that is undone."""

    AS_BEFORE = auto()
    AS_LEFT = auto()
    CHANGED = auto()
    UNKNOWN = auto()


def undoing(
    session: Session, key: str, is_prefix: bool, at: datetime | None, *, force: bool, dry_run: bool
) -> Steps[Undo]:
    undo = yield from planning(session, key, is_prefix, at, force=force)
    if not dry_run:
        yield from writing(session, undo, force=force)
    return undo


def planning(session: Session, key: str, is_prefix: bool, at: datetime | None, *, force: bool) -> Steps[Undo]:
    """Find the request at the time ``at``, or else the newest, and what undoes it. Writes nothing."""
    outline = _outline(key, is_prefix, at)
    yield from outline.reading(session.timeout_s)
    if not (newest := outline.newest_first()):
        raise _no_request(key, is_prefix, at)
    time = newest[0].time
    author = newest[0].author
    if is_prefix:  # Some groups may not have applied the request yet. A count waits for them.
        yield session.count(key, "linearizable"), session.timeout_s
    listing = Listing(key, is_prefix, time, select=lambda each: (each.time, each.author) == (time, author))
    page = yield from listing.reading(session.timeout_s)
    in_order = sorted(listing.newest_first(), key=attrgetter("key", "number"))
    by_key = {name: list(same) for name, same in groupby(in_order, attrgetter("key"))}
    if not by_key:
        raise _no_request(key, is_prefix, at)
    found = yield from reading_values(session, list(by_key))
    states = {}
    for name, chain in by_key.items():
        left = yield from reading_new_value(chain[-1], found[name], session.timeout_s)
        is_newest = listing.newest[name] == chain[-1].number
        states[name] = state_of(chain[0], left, found[name], page.now, is_newest=is_newest)
    if not force:
        _check(states, lost_versions(time, by_key, outline.unlisted, page))
    before = {name: value_before(chain[0], page.now) for name, chain in by_key.items()}
    written = [name for name, state in states.items() if state is not KeyState.AS_BEFORE]
    changes = [UndoneChange(name, found[name], before[name]) for name in written]
    expired = [name for name, chain in by_key.items() if chain[0].old is not None and before[name] is None]
    may_be_partial = is_prefix and not is_recorded_since(key, time, page.rules)
    if may_be_partial and at is None and not force and any(each.old is not None for each in changes):
        raise _not_known_as_newest(key, time)
    return Undo(time, author, changes, expired, len(list(transactions_of(changes))), may_be_partial)


def _outline(key: str, is_prefix: bool, at: object) -> Listing:
    """Return a listing without values that finds one change of the request. Raises ``BadArgument``."""
    if at is not None and not isinstance(at, datetime):
        raise BadArgument(f"at is of type {type(at).__name__}, but must be the time of a change. Nothing was sent.")
    time = None if at is None else at.astimezone(UTC)
    outline = Listing(key, is_prefix, limit=1, has_values=False, select=lambda each: time in (None, each.time))
    if is_prefix and not key:
        raise BadArgument("The prefix is empty, and so would mean every key; nothing was sent.")
    return outline


def _no_request(key: str, is_prefix: bool, at: datetime | None) -> KeyNotFound:
    when = "" if at is None else f" at exactly {local_text(at)}"
    return KeyNotFound(
        f"No change of {keys_text(key, is_prefix)} is recorded{when}. Nothing was changed; dkv history show lists the "
        "recorded changes and their times."
    )


def _not_known_as_newest(prefix: str, time: datetime) -> TxnFailed:
    """The caller may mean a later request that was not recorded, and would then lose values of other keys."""
    error = TxnFailed(
        f"Not all changes of {keys_text(prefix, True)} are recorded, so the newest request may be missing. Nothing "
        f"was changed. To undo the newest recorded one, add --at {local_text(time)}"
    )
    error.details["key"] = prefix
    return error


def reading_values(session: Session, keys: Sequence[str]) -> Steps[dict[str, ChangedValue | None]]:
    """Read what each key holds now."""
    values: dict[str, ChangedValue | None] = dict.fromkeys(keys)
    for some in batched(keys, READ_KEYS_MAX, strict=False):
        gets = [{"cmd": "get", "key": key, "meta": True} for key in some]
        answers = yield session.batch(gets, "linearizable", False), session.timeout_s
        for key, answer in zip(some, answers, strict=True):
            if isinstance(answer, DkvError):
                raise answer
            if answer.found:
                ttl_ms = 0 if answer.ttl is None else max(1, round(1000 * answer.ttl))
                values[key] = changed_value(answer.val, answer.revision, ttl_ms)
    return values


def state_of(
    first: Change, left: ChangedValue | None, found: ChangedValue | None, now: datetime, *, is_newest: bool
) -> KeyState:
    """Judge a key that holds ``found``. The request began with the change ``first``, and ``left`` that value.

    ``is_newest`` says that no later change of the key is recorded.
    """
    before = value_before(first, now)
    if _is_same(first.old, left) or _is_same(before, found):
        return KeyState.AS_BEFORE
    if left is None and before is None:  # The deleted key would have expired, so whatever it holds now is newer.
        return KeyState.AS_BEFORE
    if _is_same(left, found):
        return KeyState.AS_LEFT
    if left is None:
        return KeyState.CHANGED
    if found is None:
        has_expired = left.ttl is not None and left.ttl <= (now - first.time).total_seconds()
        return KeyState.AS_LEFT if has_expired and is_newest else KeyState.CHANGED
    return KeyState.UNKNOWN if left.truncated and begins_with(found, left) else KeyState.CHANGED


def _is_same(one: ChangedValue | None, other: ChangedValue | None) -> bool:
    """Whether both are absent, or have the same whole value, and either both or neither expire."""
    if one is None or other is None:
        return one is other
    if one.truncated or other.truncated:
        return False
    return (one.val, one.type, one.ttl is None) == (other.val, other.type, other.ttl is None)


def lost_versions(
    time: datetime, by_key: dict[str, list[Change]], unlisted: dict[str, datetime], page: ChangePage
) -> list[str]:
    """Name the keys and prefixes for which a change of the request at ``time`` may have been dropped or purged."""
    lost = [key for key, latest in unlisted.items() if latest == time or (latest > time and key not in by_key)]
    for purge in page.purges:
        # If a purge had come after the request, none of its keys would have a version of the request.
        was_earlier = any(key.startswith(purge.key) for key in by_key) if purge.prefix else purge.key in by_key
        if not was_earlier and (purge.time is None or purge.time >= time):
            lost.append(purge.key)
    return lost


def _check(states: dict[str, KeyState], lost: list[str]) -> None:
    """Raise ``TxnFailed`` unless the whole request is known, and no later change would be overwritten."""
    changed = [key for key, state in states.items() if state is KeyState.CHANGED]
    unknown = [key for key, state in states.items() if state is KeyState.UNKNOWN]
    reasons = [
        reason.format(quoted_list(keys))
        for keys, reason in (
            (changed, "{} changed after that request."),
            (unknown, "{} may have changed after that request: only the beginning of its value was recorded."),
            (lost, "The request may also have changed {}, whose versions were dropped or purged."),
        )
        if keys
    ]
    if reasons:
        advice = "To write back what is recorded anyway, add --force, or force=True in Python."
        error = TxnFailed(f"{' '.join(reasons)} Nothing was changed. {advice}")
        error.details["key"] = [*changed, *unknown, *lost][0]
        raise error


def transactions_of(changes: Sequence[UndoneChange]) -> Iterator[list[UndoneChange]]:
    """Divide the changes among as few transactions as the limits allow."""
    taken: list[UndoneChange] = []
    taken_bytes = 0
    for change in changes:
        size_bytes = _size_bytes(change)
        if taken and (len(taken) == TXN_KEYS_MAX or taken_bytes + size_bytes > TXN_BYTES_MAX):
            yield taken
            taken = []
            taken_bytes = 0
        taken.append(change)
        taken_bytes += size_bytes
    if taken:
        yield taken


def _size_bytes(change: UndoneChange) -> int:
    """The key is in the comparison and in the command, and the entry may also name its kept prefix."""
    value = b"" if change.new is None else change.new.value
    value_bytes = len(value.encode() if isinstance(value, str) else value)
    return KEY_OVERHEAD_BYTES + 3 * len(change.key.encode()) + value_bytes


def writing(session: Session, undo: Undo, *, force: bool) -> Steps:
    """Write the changes. Without ``force``, each transaction requires that its keys are still as they were read."""
    written = 0
    for changes in transactions_of(undo.changes):
        compares = [] if force else [_comparison(each) for each in changes]
        call = calls.txn(compares, [_command(each) for each in changes], None, session.fresh_id())
        try:
            yield call, session.timeout_s
        except DkvError as error:
            if isinstance(error, TxnFailed):
                key = quoted(error.details.get("key"))
                error.message = f"{key} was written while the undo ran. Nothing was changed; try again."
                error.args = (error.message,)
            if not written and error.outcome is Outcome.NOT_APPLIED:
                raise
            progress = f"At least {written:,} of {counted(len(undo.changes), 'key')} are written back."
            raise UnknownOutcome(f"{without_denial(error.message)} {progress} {how_to_finish(undo)}") from error
        written += len(changes)


def how_to_finish(undo: Undo) -> str:
    """Without its time, a repeated undo would take back its own first attempt, which is then the newest request."""
    return f"To finish the undo, repeat it with --at {local_text(undo.time)}"


def _comparison(change: UndoneChange) -> Command:
    return {"key": change.key, "revision": 0 if change.old is None else change.old.revision}


def _command(change: UndoneChange) -> Command:
    return Delete(change.key) if change.new is None else Set(change.key, change.new.value, ttl=change.new.ttl)

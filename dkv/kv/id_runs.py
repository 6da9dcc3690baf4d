"""Packs the results of numbered idempotency ids into *runs*, which take about 11 bytes per id instead of 300.

The commands of a client's batch have ids like ``HEADER/17`` or ``uuid-17``. Such ids are grouped into *blocks* of 256
consecutive numbers. A run holds the results that one log entry produced for the ids of one block. Only the storage
differs: a packed id is looked up and checked for a retry like any other id.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from dkv.kv.commands import FINGERPRINT_BYTES, Id, Result
from dkv.kv.structs import Answer, Run

BLOCK_IDS: Final = 256
"""The number of consecutively numbered idempotency ids per block. With 256, an id's position fits into one byte."""

RUN_IDS_MIN = 4
"""The minimum number of idempotency ids that are packed into a ``Run``. A run costs as much as 2 or 3 single ids."""

_DIGITS_MAX: Final = 9


def block_of(id: Id) -> tuple[Id, int] | None:
    """Return the name of a numbered id's block, and the id's position in the block.

    For example, ``a/300`` is at position 44 of block ``a/1``. Returns None unless the id ends in a slash or a hyphen
    followed by a number without leading zeros.
    """
    text = id if isinstance(id, str) else id[1]
    stem = text.rstrip("0123456789")
    digits = len(text) - len(stem)
    if not 0 < digits <= _DIGITS_MAX or not (stem.endswith("/") or stem.endswith("-")):  # noqa: PIE810 - compiled
        return None
    written = text[len(stem) :]
    if digits > 1 and written.startswith("0"):
        return None
    number = int(written)
    block = f"{stem}{number // BLOCK_IDS}"
    return (block if isinstance(id, str) else (id[0], block)), number % BLOCK_IDS


def pack(answers: dict[Id, Answer]) -> tuple[dict[Id, Answer], list[Run]]:
    """Pack the numbered idempotency ids of one log entry. Return the answers that stay unpacked, and the
    packed runs.
    """
    by_block: dict[tuple[Id, int], dict[int, Answer]] = {}
    singles: dict[Id, Answer] = {}
    for id, answer in answers.items():
        found = block_of(id)
        if found is None or answer.result.value != "":  # A transaction's result has a list of any length.
            singles[id] = answer
            continue
        key = (found[0], len(answer.fingerprint))
        members = by_block.get(key)
        if members is None:
            members = by_block[key] = {}
        members[found[1]] = answer
    runs = []
    for (block, _), members in by_block.items():
        if len(members) >= RUN_IDS_MIN:
            runs.append(_run_of(block, members))
        else:
            singles.update({answer.id: answer for answer in members.values()})
    return singles, runs


def _run_of(block: Id, members: dict[int, Answer]) -> Run:
    numbers: dict[Result, int] = {}
    outcomes = [numbers.setdefault(answer.result, len(numbers)) for answer in members.values()]
    fingerprints = b"".join([answer.fingerprint for answer in members.values()])
    return Run(block, bytes(list(members)), fingerprints, bytes(outcomes), list(numbers))


def answer_in(run: Run, id: Id, place: int) -> Answer:
    """Unpack the stored answer for the idempotency id ``id``, whose position in the run's block of ids is ``place``."""
    position = run.places.index(place)
    width = _width(run)
    return Answer(id, run.fingerprints[position * width : (position + 1) * width], run.results[run.outcomes[position]])


def in_slots(run: Run, slots: Collection[int]) -> Run | None:
    """Return a copy of ``run`` with only the idempotency ids that belong to ``slots``, or None if there are none.

    A slot is a hash class of keys. In a sharded cluster, an id's slot is stored as an extra byte of its command's
    fingerprint. An id from before the cluster was sharded has no such byte, and belongs to every slot.
    """
    width = _width(run)
    if width == FINGERPRINT_BYTES:
        return run
    own_slots: bytes = run.fingerprints[FINGERPRINT_BYTES::width]
    return _part(run, [position for position, slot in enumerate(own_slots) if slot in slots])


def without(run: Run, places: bytes) -> Run | None:
    """Return a copy of ``run`` without the ids at the block positions ``places``, or None if no id remains."""
    own_places: bytes = run.places
    return _part(run, [position for position, place in enumerate(own_places) if place not in places])


def _part(run: Run, positions: list[int]) -> Run | None:
    places: bytes = run.places
    if len(positions) == len(places):
        return run
    if not positions:
        return None
    width = _width(run)
    fingerprints = run.fingerprints
    results = run.results
    outcomes = run.outcomes
    numbers: dict[int, int] = {}
    kept_outcomes = [numbers.setdefault(outcomes[position], len(numbers)) for position in positions]
    return Run(
        run.block,
        bytes([places[position] for position in positions]),
        b"".join([fingerprints[position * width : (position + 1) * width] for position in positions]),
        bytes(kept_outcomes),
        [results[number] for number in numbers],
    )


def _width(run: Run) -> int:
    return len(run.fingerprints) // len(run.places)

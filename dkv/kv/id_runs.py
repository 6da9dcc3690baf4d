"""Stores the results of numbered idempotency ids compactly, in about 11 bytes per id instead of 300.

The commands of a client's batch have ids that end in a number, like ``HEADER/17`` or ``uuid-17``. A *block* is a range
of 256 such ids with the same prefix. A *run* is the packed form of all results that one log entry produced for the ids
of one block.

Packing changes only the storage. A retry is detected for a packed id just as for any other id.
"""

from collections.abc import Collection
from typing import Final

from dkv.kv.commands import FINGERPRINT_BYTES, Id, Result
from dkv.kv.structs import Answer, Run

BLOCK_IDS: Final = 256
"""The number of consecutively numbered idempotency ids per block. With 256, an id's position fits into one byte."""

RUN_IDS_MIN = 4
"""The minimum number of idempotency ids that are worth packing into a ``Run``.

A run takes as much memory as 2 or 3 unpacked ids.
"""

_DIGITS_MAX: Final = 9


def block_of(id: Id) -> tuple[Id, int] | None:
    """Split an idempotency id that ends in a number into the name of its block and its position in that block.

    A block is a range of 256 consecutive numbers. For example, ``a/300`` is at position 44 of block ``a/1``. Returns
    None if the id does not end in ``/N`` or ``-N``, where N is a number without leading zeros.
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
    """Return the stored answer for the idempotency id ``id`` from the packed answers in ``run``.

    ``place`` is the id's position in its block, as returned by ``block_of``.
    """
    position = run.places.index(place)
    width = _width(run)
    return Answer(id, run.fingerprints[position * width : (position + 1) * width], run.results[run.outcomes[position]])


def in_slots(run: Run, slots: Collection[int]) -> Run | None:
    """Return a copy of the packed idempotency ids in ``run`` that belong to ``slots``, or None if there are none.

    A slot is a hash class of keys. With each id, the table stores a hash (*fingerprint*) of its command. In a sharded
    cluster, the fingerprint has an extra byte that holds the slot. An id that was stored before the cluster was sharded
    lacks that byte, and counts as belonging to every slot.
    """
    width = _width(run)
    if width == FINGERPRINT_BYTES:
        return run
    own_slots: bytes = run.fingerprints[FINGERPRINT_BYTES::width]
    return _part(run, [position for position, slot in enumerate(own_slots) if slot in slots])


def without(run: Run, places: bytes) -> Run | None:
    """Return a copy of the packed idempotency ids in ``run``, leaving some out. Returns None if no id remains.

    ``places`` lists the ids to leave out, by their positions as returned by ``block_of``.
    """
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

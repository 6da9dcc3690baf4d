"""One Raft group's side of a move of slots (hash classes of keys), and its record of which slots it owns.

The module ``state`` calls this module for each step of a move. Rows are copied while the source group keeps serving
them, and the source's *journal* records which keys change meanwhile. Then the source *freezes* (stops serving the
slots), the last changes are copied, and the target group owns the slots.

Invariant: a slot has at most one owner, because the source makes the last copy only after it has frozen. Readers and
watchers never see rows of a slot that the group does not own.
"""

from collections.abc import Iterable
from itertools import chain, takewhile
from typing import Final

from msgspec.structs import replace

from dkv.kv import id_runs
from dkv.kv.barriers import Arrived, Barrier, Left
from dkv.kv.commands import FINGERPRINT_BYTES, REVISION_MAX, Row, utf8_bytes
from dkv.kv.idempotency import IdempotencyTable
from dkv.kv.rows import Rows
from dkv.kv.sharded.entries import (
    Arrive,
    Copy,
    CopyProgress,
    Drop,
    Freeze,
    Leave,
    MarkedCopy,
    MoveStep,
    Ownership,
    Phase,
    TransientCopy,
)
from dkv.kv.structs import Answer, Run
from dkv.slots import slot_of

COPY_ROWS_MAX: Final = 400
COPY_BYTES_MAX: Final = 256 * 1024
"""The approximate size limit of the rows that one log entry of a slot move copies or deletes.

Rows are added until the limit is exceeded, so the last row may go beyond it. An entry also has at most
``COPY_ROWS_MAX`` rows, and takes about 2 ms to apply.
"""
NAMES_MAX: Final = 4000
"""The maximum number of keys or idempotency ids examined to build one ``Copy`` step of a slot move.

The count includes those of slots that are not moving. Examining this many takes about 2 ms.
"""
POSTPONE_MS: Final = 1000
"""By how much a key's expiry is postponed if it falls due in a Raft group that does not own the key's slot.

During a slot move, two groups store the same keys. Only the group that owns the slot may let them expire.
"""


class Migration:
    """Applies the steps of a slot move to one Raft group. In the source group it also builds the ``Copy`` steps.

    ``ownership`` and ``journal`` are replicated state. The journal lists the keys that changed during the move. It maps
    each key to the sequence number of its last change, oldest first.
    """

    def __init__(self, rows: Rows, answered: IdempotencyTable, ownership: Ownership) -> None:
        self._rows = rows
        self._answered = answered
        self.journal: dict[str, int] = {}
        self._has_arrived = False
        self.barrier: Barrier | None = None
        """The slot move marker (``Barrier``) to add to the change history at the end of the current log
        entry, if any.
        """
        self.set_ownership(ownership)

    def set_ownership(self, ownership: Ownership) -> None:
        self.ownership = ownership
        self.moving = frozenset(() if ownership.phase is Phase.DONE else ownership.slots)

    @property
    def last_change(self) -> int:
        return next(reversed(self.journal.values()), 0)

    # ---- with each entry

    def sweep(self, clock_ms: int, count_max: int) -> None:
        """Process up to ``count_max`` expired keys.

        A key is removed if this Raft group owns its slot (hash class). Otherwise the key is part of a slot move, and
        its expiry is postponed by ``POSTPONE_MS``.
        """
        rows = self._rows
        owned = self.ownership.owned
        due = rows.expiries.take(clock_ms, count_max)
        rows.expire([key for key in due if owned[slot_of(key)]])
        for key in due:
            if not owned[slot_of(key)]:
                rows.postpone_expiry(key, clock_ms + POSTPONE_MS)

    def note(self, keys: Iterable[str]) -> None:
        """Record that these keys changed, so that they are copied again. Keys whose slots are not moving are
        ignored.
        """
        for key in keys:
            if slot_of(key) in self.moving:
                number = self.last_change + 1
                self.journal.pop(key, None)
                self.journal[key] = number

    def close(self, index: int) -> None:
        """Finish the log entry at ``index``. If it applied the last ``Copy`` of a slot move, take ownership of the
        slots.

        The slots are served from the next entry on. ``revision_offset`` is raised so that the next entry's revision is
        greater than the revisions of all received rows.
        """
        if self._has_arrived:
            self._has_arrived = False
            self.barrier = Arrived(self.ownership.epoch, self.ownership.partner, self.ownership.cursor.revision)
            revision_offset = max(self.ownership.revision_offset, self.ownership.cursor.revision - index)
            self.set_ownership(
                replace(self.ownership, owned=self._owning(True), revision_offset=revision_offset, phase=Phase.DONE)
            )

    # ---- steps

    def can_take(self, step: MoveStep, clock_ms: int) -> bool:
        """Return whether this step of a slot move can be applied now.

        A move cannot begin while a prefix deletion is still removing its rows, because that deletion would also hide
        rows that arrive from the other group.

        A ``Freeze``, which makes the source group stop serving the slots, has to wait until all expired keys have been
        removed. The source must record those expiries while it still serves the slots.
        """
        if isinstance(step, Leave | Arrive):
            return not self._rows.deletions
        due_ms = self._rows.expiries.next_ms()
        return not isinstance(step, Freeze) or due_ms is None or due_ms > clock_ms

    def take(self, step: MoveStep, clock_ms: int) -> CopyProgress | None:
        """Apply a step of a slot move. Return the copy progress if this group is the target and still needs data.

        A repeated step, or a step of an earlier move, changes nothing.
        """
        if isinstance(step, Leave | Arrive) and step.epoch > self.ownership.epoch:
            self._begin(step)
        if step.epoch != self.ownership.epoch or self._has_arrived:
            return None
        phase = self.ownership.phase
        if isinstance(step, Copy) and phase is Phase.ARRIVING and step.since == self.ownership.cursor:
            self._take_copy(step, clock_ms)
        elif isinstance(step, Freeze) and phase is Phase.LEAVING:
            self._freeze(clock_ms)
        elif isinstance(step, Drop) and phase is Phase.FROZEN:
            self._drop(step)
        return self.ownership.cursor if phase is Phase.ARRIVING and not self._has_arrived else None

    def _begin(self, step: Leave | Arrive) -> None:
        ownership = self.ownership
        assert ownership.phase is Phase.DONE, f"move {step.epoch} begins while move {ownership.epoch} goes on"
        phase, partner = (Phase.LEAVING, step.target) if isinstance(step, Leave) else (Phase.ARRIVING, step.source)
        wrong = [slot for slot in step.slots if bool(ownership.owned[slot]) != (phase is Phase.LEAVING)]
        assert not wrong, f"move {step.epoch} is wrong about who owns the slots {wrong}"
        self.set_ownership(
            Ownership(
                ownership.owned,
                ownership.revision_offset,
                step.epoch,
                phase,
                step.slots,
                partner,
                cleared=ownership.cleared,
            )
        )

    def _take_copy(self, copy: Copy, clock_ms: int) -> None:
        for key, row in copy.rows:
            if row is None:
                self._rows.disown(key)
            else:
                self._rows.adopt(key, replace(row, expires_ms=clock_ms + row.expires_ms) if row.expires_ms else row)
        for answer in copy.answers:
            if self._answered.find(answer.id) is None:
                self._answered.record(answer)
        if isinstance(copy, MarkedCopy):
            self._answered.inherit(copy.runs, copy.floor, copy.newest_mark, clock_ms - copy.reach_ms)
        if isinstance(copy, TransientCopy):
            self._answered.inherit_transient_floor(copy.transient_floor)
        self.ownership = replace(self.ownership, cursor=copy.until)
        self._has_arrived = copy.is_last

    def _freeze(self, clock_ms: int) -> None:
        # Readers already see these keys as expired, although they are not swept yet. They must not come back at the
        # target.
        for key in sorted(self._rows.expiries.due(clock_ms, REVISION_MAX)):
            row = self._rows.get(key)
            if row is not None and row.expires_ms <= clock_ms and slot_of(key) in self.moving:
                self._rows.expiries.discard(key, row.expires_ms)
                self._rows.expire([key])
        self.set_ownership(replace(self.ownership, owned=self._owning(False), phase=Phase.FROZEN))
        self.barrier = Left(self.ownership.epoch, self.ownership.partner)

    def _drop(self, drop: Drop) -> None:
        for key in drop.keys:
            assert slot_of(key) in self.moving, f"move {drop.epoch} would drop {key!r}, which did not leave with it"
            self._rows.disown(key)
        self.ownership = replace(self.ownership, is_dropping=not drop.is_last)
        if drop.is_last:
            self.journal = {}
            self.set_ownership(replace(self.ownership, phase=Phase.DONE))

    def _owning(self, owns: bool) -> bytes:
        return bytes(owns if slot in self.moving else had for slot, had in enumerate(self.ownership.owned))

    # ---- what the source's leader reads

    def next_copy(
        self, since: CopyProgress, revision: int, clock_ms: int, bytes_max: int = COPY_BYTES_MAX
    ) -> tuple[Copy, bool]:
        """Build the next ``Copy`` of a slot move, for a target group that has received the data up to ``since``.

        Returns ``(copy, is_caught_up)``. ``is_caught_up`` is true if the target will be up to date after this copy.
        Rows are added until their total size exceeds ``bytes_max``, so the last row may go beyond that limit.
        """
        assert revision >= since.revision, f"a copy at {revision} would undo one at {since.revision}"
        if since.after is not None:
            keys, after = self.leaving_keys(since.after)
            rows = self._packed(keys, clock_ms, bytes_max)
            until = replace(since, after=after if len(rows) == len(keys) else rows[-1][0], revision=revision)
            return Copy(self.ownership.epoch, since, until, rows, [], False), False
        answers, runs, ids_index, has_all_ids = self._leaving_answers(since.ids_index)
        newer = list(takewhile(lambda key: self.journal[key] > since.change, reversed(self.journal)))
        # Rows wait until all ids are sent: one entry's ids and the largest value would not fit into one copy.
        rows = self._packed(newer[: -COPY_ROWS_MAX - 1 : -1], clock_ms, bytes_max) if has_all_ids else []
        until = CopyProgress(None, ids_index, self.journal[rows[-1][0]] if rows else since.change, revision)
        is_caught_up = has_all_ids and len(rows) == len(newer)
        is_last = is_caught_up and self.ownership.phase is Phase.FROZEN
        epoch = self.ownership.epoch
        ids = self._answered
        if not ids.has_marks_or_runs:  # A member may still run a version that does not know ``MarkedCopy``.
            return Copy(epoch, since, until, rows, answers, is_last), is_caught_up
        fields = (epoch, since, until, rows, answers, is_last, runs, ids.floor, ids.newest_mark, ids.reach_ms(clock_ms))
        return TransientCopy(*fields, ids.transient_floor) if ids.transient_floor else MarkedCopy(*fields), is_caught_up

    def leaving_keys(self, after: str) -> tuple[list[str], str | None]:
        """Return one batch of the keys that are moving to another Raft group, starting after the key ``after``.

        Returns ``(keys, next_after)``. Pass ``next_after`` to the next call. It is None if no keys remain.
        """
        keys: list[str] = []
        size_bytes = 0
        names = chain.from_iterable(self._rows.order.slices(f"{after}\0", None, COPY_ROWS_MAX))
        for count, name in enumerate(names, 1):
            if slot_of(name) in self.moving:
                keys.append(name)
                size_bytes += utf8_bytes(name)
            if count == NAMES_MAX or len(keys) == COPY_ROWS_MAX or size_bytes > COPY_BYTES_MAX:
                return keys, name
        return keys, None

    def _packed(self, keys: list[str], clock_ms: int, bytes_max: int) -> list[tuple[str, Row | None]]:
        rows: list[tuple[str, Row | None]] = []
        size_bytes = 0
        for key in keys:
            row = self._rows.get(key)
            rows.append((key, row and with_time_left(row, clock_ms)))
            size_bytes += utf8_bytes(key) + (0 if row is None else utf8_bytes(row.value))
            if size_bytes > bytes_max:
                break
        return rows

    def _leaving_answers(self, index: int) -> tuple[list[Answer], list[Run], int, bool]:
        """Collect the idempotency ids that must move with the slots, from the log entries after ``index``.

        Returns ``(answers, runs, last_index, has_space)``. ``answers`` and ``runs`` are the stored results, in unpacked
        and in packed form. ``last_index`` is the last log entry whose ids are included; an entry's ids are never split.
        ``has_space`` is true if all ids were collected and the ``Copy`` can still take rows.

        An id that was stored before the cluster was sharded counts as belonging to every slot.
        """
        answers: list[Answer] = []
        runs: list[Run] = []
        count = size_bytes = 0
        for group, group_bytes in self._answered.groups_after(index):
            if group.index != index and (count >= NAMES_MAX or size_bytes > COPY_BYTES_MAX):
                return answers, runs, index, False
            index = group.index
            count = count + len(group.answers)
            size_bytes = size_bytes + group_bytes
            answers += [each for each in group.answers if self.moving.issuperset(each.fingerprint[FINGERPRINT_BYTES:])]
            if group.run is not None and (run := id_runs.in_slots(group.run, self.moving)) is not None:
                runs.append(run)
        return answers, runs, index, size_bytes <= COPY_BYTES_MAX


def with_time_left(row: Row, clock_ms: int) -> Row:
    """Return the row with ``expires_ms`` converted from a point in time to the remaining time to live.

    Rows are sent to another Raft group in this form, because the groups' clocks differ.
    """
    return replace(row, expires_ms=max(1, row.expires_ms - clock_ms)) if row.expires_ms else row

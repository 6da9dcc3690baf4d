"""Extra checks for a sharded run: polls the nodes' slot tables, and verifies marker keys spread over all slots.

Keys are hashed into slots, and the table assigns each slot to a Raft group. The main workload covers moves of slots
poorly: it uses only a few slots at a time, and retries a write only within its timeout.

So an extra client writes many new keys (*markers*) per second. Each write has an idempotency id, and some have a time
to live. When a marker's slot has moved, the client reads the key, and repeats the write, which must not be applied
again. The client also sends the same transaction, with one id, to two nodes at once.
"""

import asyncio
import itertools
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import msgspec

from dkv.client import Answer, AsyncClient, DkvError, Get, Set
from dkv.slots import slot_of
from dkv_harness.experiment.shard_checks import Epochs
from dkv_harness.history.records import Check, Validity, declare_check
from dkv_harness.systems.supervised.dkv import DkvSystem
from dkv_harness.workloads.key_log import KeyLog
from dkv_harness.workloads.side_client import Exercised, RunContext, SideClient
from dkv_harness.workloads.unexpected import Errors

NAME = declare_check(
    "marker keys",
    "extra keys written alongside the workload keep their value, revision, idempotency id and time to live when "
    "their slot moves",
)
TABLES = "shards.jsonl"
POLL_S = 0.3
WRITE_S = 0.1
HEDGE_S = 0.5
REQUEST_TIMEOUT_S = 2.0
EXPIRING_EVERY = 3
TTL_S = 3.0
"""The time to live of every third marker key (see EXPIRING_EVERY).

It is long enough for the slots of some of these keys to move before the keys expire.
"""
REMEMBERED_S = 60.0
"""A marker key's write is repeated only within this time, in which dkv surely still remembers its idempotency id.

dkv remembers idempotency ids for ten minutes by its own clock, but faults can make that clock run faster.
"""
KEYS_MAX = 2000
"""The maximum number of marker keys that are tracked. A longer run forgets the oldest.

The number is limited because all of them are read at the end.
"""
BATCH = 100
END_S = 20.0
"""The time allowed at the end of a run for reading all marker keys, and for the last of them to expire."""


@dataclass(slots=True)
class Marker:
    """A test key that is written once. Its name also serves as its value and as the write's idempotency id.

    ``has_ttl`` is true if the key has a time to live. ``epoch`` is the number of the last move of the key's slot (hash
    class) between Raft groups, as of when the key was written or last checked. If that number changes, the key has
    moved.
    """

    key: str
    has_ttl: bool
    epoch: int = 0
    revision: int = 0
    written_s: float = 0.0
    is_gone: bool = False

    @property
    def command(self) -> dict[str, Any]:
        return {**Set(self.key, self.key, ttl=TTL_S if self.has_ttl else None), "id": self.key}

    @property
    def title(self) -> str:
        return f"{self.key} (slot {slot_of(self.key)}), set at revision {self.revision} at {self.written_s:.2f} s,"

    def read(self, value: object, revision: int) -> str:
        """Check the result of reading this key, and return a description of the problem, or "" if there is none.

        If the key is missing, ``is_gone`` is set.
        """
        if value is None:
            self.is_gone = True
            return "" if self.has_ttl else f"{self.title} is gone"
        if self.is_gone:
            return f"{self.title} had expired and is back"
        if (value, revision) != (self.key, self.revision):
            return f"{self.title} is now {value} at revision {revision}"
        return ""

    def repeated(self, revision: int) -> str:
        """Check that repeating this key's write returned the original revision. Return the problem's description, or
        "".
        """
        if revision == self.revision:
            return ""
        return f"{self.title} was sent again under the same idempotency id and got revision {revision}"


@dataclass
class ShardAudit(SideClient):
    """Polls the slot tables, and writes and checks the markers, during one run.

    ``path`` is the run's directory, and ``clock`` is the run's clock. Nothing is written after ``end_s``.
    """

    system: DkvSystem
    path: Path
    clock: Callable[[], float]
    end_s: float
    has_markers: bool = True
    """Whether marker keys are written to check that keys survive moves between Raft groups.

    They are not needed in a run with *owners*, clients that are each the only writer of a prefix. Those make the same
    checks and more.
    """
    _epochs: Epochs = field(default_factory=Epochs)
    _markers: list[Marker] = field(default_factory=list)
    _violation: Check | None = None
    repeats: int = 0

    def __post_init__(self) -> None:
        self._log = KeyLog(NAME, self.clock)
        self._errors = Errors(NAME, self._report)

    def online_checks(self) -> list[Check]:
        return [check for check in (self._epochs.violation, self._violation) if check]

    def exercised(self) -> Exercised:
        moved_slots = self._epochs.check().detail.get("slots_moved", 0)
        return Exercised(retried_writes=self.repeats, moved_slots=moved_slots, inconclusive=self._errors.counts)

    async def run(self, context: RunContext) -> None:
        async with self.system.session(self.system.nodes, REQUEST_TIMEOUT_S) as client, asyncio.TaskGroup() as group:
            if self.has_markers:
                group.create_task(self._write(client))
                group.create_task(self._revisit(client))
                group.create_task(self._hedge())
            for rotation in itertools.count():
                if self.clock() >= self.end_s:
                    return
                await self._poll(self.system.nodes[rotation % len(self.system.nodes)])
                await asyncio.sleep(POLL_S)

    async def after_reads(self, context: RunContext) -> None:
        """Check, once all faults are healed, that each marker is unchanged, or has expired if it had a time to live."""
        await self._poll(self.system.nodes[0])
        left = self._markers
        give_up = self.clock() + END_S
        async with self.system.session(self.system.nodes, END_S) as client:
            while left and self.clock() < give_up:
                part = left[:BATCH]
                left = left[BATCH:]
                is_read = await self._read(client, part)
                left += [marker for marker in part if not is_read or (marker.has_ttl and not marker.is_gone)]
                await asyncio.sleep(WRITE_S)
        if left:
            why = f"has outlived its time to live of {TTL_S:g} s" if is_read else "cannot be read"
            self._note(left[-1], f"{left[-1].title} {why} at {self.clock():.2f} s")

    def checks(self) -> list[Check]:
        if not self._markers and self._violation is None:
            return [self._epochs.check()]  # No marker's write was acknowledged, so there is nothing to call valid.
        detail = {"keys": len(self._markers), "repeated_after_a_move": self.repeats}
        return [self._epochs.check(), self._violation or Check(name=NAME, validity=Validity.VALID, detail=detail)]

    async def _poll(self, node: str) -> None:
        if (table := await self.system.table(node)) is None:
            return
        if self._epochs.newest is None or table.version > self._epochs.newest.version:
            with (self.path / TABLES).open("ab") as file:
                file.write(msgspec.json.encode({"time_s": self.clock(), **msgspec.to_builtins(table)}) + b"\n")
        self._epochs.feed(table, self.clock())

    def _epoch(self, key: str) -> int:
        return self._epochs.newest.epochs[slot_of(key)] if self._epochs.newest else 0

    async def _write(self, client: AsyncClient) -> None:
        for number in itertools.count():
            await asyncio.sleep(WRITE_S)
            if self.clock() >= self.end_s:
                return
            key = f"marker/{number}"
            marker = Marker(key, number % EXPIRING_EVERY == 0, self._epoch(key), written_s=self.clock())
            for answer in await self._answers(client, [marker.command]):
                marker.revision = answer.revision
                self._markers.append(marker)
                del self._markers[:-KEYS_MAX]

    async def _hedge(self) -> None:
        """Repeatedly send the same transaction to two nodes at once, and check that it is applied only once.

        Both attempts have the same idempotency id, and must report the same revision. The transaction sets one key and
        reads another. In the Raft group of the key that is only read, the attempts do not block each other, so only the
        idempotency id can prevent both from being applied.
        """
        for number in itertools.count():
            await asyncio.sleep(HEDGE_S)
            if self.clock() >= self.end_s:
                return
            key = f"marker/hedged/{number}"
            nodes = self.system.nodes
            body = {"id": key, "then": [Set(key, key), Get(f"marker/{'absent' if number % 3 else 'unset'}/{number}")]}
            asked = [nodes[(number + step) % len(nodes)] for step in (0, 1)]
            with self._log.sending({key: f"set by one transaction at {' and '.join(asked)}"}) as outcomes:
                answers = await self.system.transact_at(asked, body)
                revisions = sorted(answer["replies"][0]["revision"] for answer in answers)
                outcomes[key] = f"revisions {revisions}"
            if revisions:
                marker = Marker(key, has_ttl=False, revision=revisions[0], written_s=self.clock())
                self._note(marker, marker.repeated(revisions[-1]))

    async def _revisit(self, client: AsyncClient) -> None:
        while self.clock() < self.end_s:
            await asyncio.sleep(POLL_S)
            moved = [marker for marker in self._markers if self._epoch(marker.key) != marker.epoch][-BATCH:]
            for marker in moved:
                if self.clock() >= self.end_s or not await self._read(client, [marker]):
                    break
                marker.epoch = self._epoch(marker.key)
                if self.clock() < marker.written_s + REMEMBERED_S:
                    for answer in await self._answers(client, [marker.command]):
                        self.repeats += 1
                        self._note(marker, marker.repeated(answer.revision))

    async def _read(self, client: AsyncClient, markers: Sequence[Marker]) -> bool:
        answers = await self._answers(client, [Get(marker.key) for marker in markers])
        for marker, answer in zip(markers, answers, strict=False):
            self._note(marker, marker.read(answer.val, answer.revision))
        return bool(answers)

    def _note(self, marker: Marker, sentence: str) -> None:
        if sentence:
            self._report(sentence, marker.key)

    def _report(self, sentence: str, key: str | None = None) -> None:
        self._violation = self._violation or self._log.violation(sentence, key)

    async def _answers(self, client: AsyncClient, commands: Sequence[dict[str, Any]]) -> list[Answer]:
        """Send the commands as a batch and return their answers, or an empty list if any of them failed."""
        answers = []
        actions = {each["key"]: "set with a TTL" if "ttl" in each else each["cmd"] for each in commands}
        with self._errors.judging(), self._log.sending(actions) as outcomes:
            for key, answer in zip(actions, await client.batch(commands), strict=True):
                if isinstance(answer, DkvError):
                    raise answer
                outcomes[key] = (
                    "absent" if actions[key] == "get" and answer.val is None else f"revision {answer.revision}"
                )
                answers.append(answer)
        return answers if len(answers) == len(commands) else []

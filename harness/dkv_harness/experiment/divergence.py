"""Finds the keys whose values differ between two dkv nodes, once the hashes of their data (digests) have differed.

It reads the local data of both nodes before they are paused or stopped. Invariant: the result only adds detail to the
message of a violation, and never changes the verdict. If the nodes do not answer in time, the violation is reported
without keys.
"""

import asyncio
from collections.abc import Mapping, Sequence
from contextlib import suppress
from itertools import combinations
from typing import NamedTuple

from msgspec.structs import replace

from dkv.notation import counted
from dkv.slots import slot_of
from dkv_harness.cluster.access.exchange import Unanswered, body_of, exchange
from dkv_harness.experiment import checks, invariants, shard_checks
from dkv_harness.experiment.observer import POLL_S, Observer
from dkv_harness.history.records import Check, NodeSample, Validity
from dkv_harness.report.operations import DESCRIPTION_CHARS_MAX, shown
from dkv_harness.systems.supervised.dkv import DkvSystem

CHECKS = (invariants.PREFIX, checks.DIGESTS, shard_checks.REPLICAS)
SEARCH_S = 5.0
"""The timeout for finding the keys in which two nodes differ.

It is short, because a run that stops at a violation pauses its nodes only after this search.
"""
SHOWN_MAX = 3
CONTEXT_CHARS = 12
"""When two long values differ, the number of characters that are shown before their first difference."""


class Row(NamedTuple):
    """What a node stores for a key. The remaining time to live is left out, since each node estimates it."""

    value: str
    revision: int
    has_ttl: bool = False

    def __str__(self) -> str:
        return f"{shown(self.value)} (revision {self.revision}{', with a TTL' if self.has_ttl else ''})"

    def from_char(self, start: int) -> Row:
        """Return a copy for display, in which a long value is shown only from the character ``start`` on.

        A value that is short enough to be shown whole is left unchanged.
        """
        if start <= 0 or len(self.value) <= DESCRIPTION_CHARS_MAX:
            return self
        return self._replace(value=f"…{self.value[start:]}")


Differences = dict[str, tuple[Row | None, Row | None]]


class Divergence(NamedTuple):
    """Two nodes whose data digests differ, and for each differing key the ``Row`` that each node stores."""

    one: str
    other: str
    rows: Differences

    def explain(self, check: Check) -> Check:
        """If ``check`` reports unequal data digests, add the first few differing keys to its message.

        Any other check is returned unchanged.
        """
        if check.name not in CHECKS or check.validity is not Validity.INVALID:
            return check
        nodes = f"{self.one} and {self.other}"
        if not self.rows:
            rest = "locks, idempotency ids, expiry times or other metadata"
            return replace(check, sentence=f"{check.sentence}; {nodes} list the same keys, so look at their {rest}")
        keys = [*self.rows][:SHOWN_MAX]
        found = f"{nodes} differ in {counted(len(self.rows), 'key')}: {'; '.join(map(self._describe, keys))}"
        return replace(check, sentence=f"{check.sentence}; {found}", key=keys[0])

    def _describe(self, key: str) -> str:
        at_one, at_other = self.rows[key]
        if at_one and at_other and at_one.value != at_other.value:
            start = _common_length(at_one.value, at_other.value) - CONTEXT_CHARS
            at_one, at_other = at_one.from_char(start), at_other.from_char(start)
        return f"{key!r} is {at_one or 'missing'} at {self.one} and {at_other or 'missing'} at {self.other}"


def _common_length(one: str, other: str) -> int:
    differing = (place for place, (a, b) in enumerate(zip(one, other, strict=False)) if a != b)
    return next(differing, min(len(one), len(other)))


def differences(one: Mapping[str, Row], other: Mapping[str, Row]) -> Differences:
    rows = {key: (one.get(key), other.get(key)) for key in sorted({*one, *other})}
    return {key: both for key, both in rows.items() if both[0] != both[1]}


def diverged_pair(samples: Sequence[NodeSample]) -> tuple[int, str, str] | None:
    """Find two nodes whose data hashes (digests) differ at the same log index of one Raft group.

    Return (group, first node, second node), or None if there is no such pair.
    """
    for group, replicas in shard_checks.by_group(samples).items():
        digested = {node: its for node, its in replicas.items() if its.digest}
        for one, other in combinations(digested, 2):
            if digested[one].applied == digested[other].applied and digested[one].digest != digested[other].digest:
                return group, one, other
    return None


async def find(system: DkvSystem, observer: Observer) -> Divergence | None:
    """Find two nodes whose data hashes (digests) currently differ, and return the keys in which they differ.

    Return None if there is no such pair of nodes, or if they do not answer.
    """
    with suppress(TimeoutError, Unanswered):
        async with asyncio.timeout(SEARCH_S):
            while True:
                if pair := diverged_pair(await observer.poll(digests=True)):
                    return await _compare(system, *pair)
                await asyncio.sleep(POLL_S)
    return None


async def _compare(system: DkvSystem, group: int, one: str, other: str) -> Divergence:
    """Read the data of two nodes twice, and return the differences that appear both times.

    Reading twice filters out the differences that are caused by writes still in flight.
    """
    first = differences(await _rows(system, one), await _rows(system, other))
    await asyncio.sleep(POLL_S)
    second = differences(await _rows(system, one), await _rows(system, other))
    rows = {key: both for key, both in second.items() if first.get(key) == both}
    if table := await system.table(one):  # In its other groups, a node may merely be behind.
        rows = {key: both for key, both in rows.items() if table.slots[slot_of(key)] == group}
    return Divergence(one, other, rows)


async def _rows(system: DkvSystem, node: str) -> dict[str, Row]:
    """Read all keys from the local data of one node. Raises Unanswered.

    dkv's client library is not used, because it may fail over to another node.
    """
    if (address := system.addresses().get(node)) is None:
        raise Unanswered(f"{node} is no longer a member", sent=False)
    rows = {}
    path = "/v1/kv?level=none"
    while True:
        reply = await asyncio.to_thread(exchange, address, "GET", path, credentials=system.cluster.credentials)
        if not (page := body_of(reply)):
            raise Unanswered(reply.error, sent=True)
        rows.update({item["key"]: Row(item["val"], item["revision"], "ttl" in item) for item in page["items"]})
        if page["next"] is None:
            return rows
        path = f"/v1/kv?level=none&token={page['next']}"

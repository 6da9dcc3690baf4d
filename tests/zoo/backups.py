"""Mutants whose backups have the right checksums and the wrong contents."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from typing import Any
from unittest import mock

from msgspec.structs import replace

from dkv.kv import blocks
from dkv.kv.digest import DIGEST_BYTES, digest_hex, number
from dkv.kv.state_machine import KeyValue
from dkv.node.backups import Backups
from tests.zoo.mutant import Mutant, edit, wrap

APART_S = 0.5
"""Between the two halves of a torn backup. A large state would take so long to be read."""


def _in_two_halves(write_checkpoint: Any) -> Any:
    async def torn(self: Backups, index: int) -> None:
        replica, freeze = self._components.replica, KeyValue.freeze
        await write_checkpoint(self, index)
        file = replica.open_checkpoint()
        found = [block for block in map(blocks.decode, file.blocks()) if isinstance(block, blocks.RowsBlock)]
        file.close()
        early = dict(sorted(item for block in found for item in block.records.items())[::2])
        await asyncio.sleep(APART_S)
        with mock.patch.object(KeyValue, "freeze", lambda machine: _with_rows(freeze(machine), early)):
            await write_checkpoint(self, replica.applied_index)

    return torn


def _with_rows(frozen: Iterator[bytes], early: dict[str, bytes]) -> Iterator[bytes]:
    """The state with these rows in place of its own, and with a digest that agrees."""
    shift = 0
    for block in map(blocks.decode, frozen):
        if isinstance(block, blocks.RowsBlock):
            for key in block.records.keys() & early.keys():
                shift += number(early[key][:DIGEST_BYTES]) - number(block.records[key][:DIGEST_BYTES])
                block.records[key] = early[key]
        if isinstance(block, blocks.End):
            yield blocks.encode(replace(block, digest=digest_hex(int(block.digest, 16) + shift)))
        else:
            yield blocks.encode(block)


BACKUPS = (
    Mutant(
        "stale-backup",
        "A node saves what it has without asking the leader: the backup of one that is cut off lacks writes that were "
        "acknowledged before it began.",
        (edit(Backups, "begin", ("Level.LINEARIZABLE", "Level.NONE")),),
        faults="isolate-follower",
        time_s_max=40.0,
    ),
    Mutant(
        "torn-backup",
        "Half of a backup's keys are read later than the others: it restores a state that the cluster never had.",
        (wrap(Backups, "_write_checkpoint", _in_two_halves),),
        faults="none",
        settings=("keep_entries=100000",),
        time_s_max=40.0,
    ),
)

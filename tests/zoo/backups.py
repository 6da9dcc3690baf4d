"""Mutants whose backups have the right checksums and the wrong contents."""

import asyncio
import io
from collections.abc import AsyncIterator, Iterator
from contextlib import closing
from typing import Any

from msgspec.structs import replace

from dkv.backup import bootstrap
from dkv.backup.parts import Excerpts
from dkv.backup.take import Backup, Backups
from dkv.kv import blocks
from dkv.kv.digest import DIGEST_BYTES, digest_hex, number
from dkv.kv.state_machine import KeyValue
from dkv.protocol import backup_format
from dkv.protocol.backup_format import Manifest, Part
from dkv.raft.storage.checkpoint import encode_record_head
from dkv.slots import HOME
from tests.zoo.mutant import Mutant, edit, wrap

APART_S = 0.5
"""Between the two halves of a torn backup. A large state would take so long to be read."""


def _in_two_halves(begin: Any) -> Any:
    async def state(self: Backups, deadline: float) -> tuple[Manifest, KeyValue]:
        with closing(await begin(self, deadline)) as backup:
            reader = backup_format.Reader(io.BytesIO(b"".join([chunk async for chunk in backup.chunks])).read)
        seed = bootstrap.Seed(reader.manifest.revision + 1, reader.manifest.parts)
        return reader.manifest, bootstrap.load(bootstrap.blocks(seed, reader.body(lambda done, total: None)))

    async def torn(self: Backups, deadline: float) -> Backup:
        _, machine = await state(self, deadline)
        found = [block for block in map(blocks.decode, machine.freeze()) if isinstance(block, blocks.RowsBlock)]
        early = dict(sorted(item for block in found for item in block.records.items())[::2])
        await asyncio.sleep(APART_S)
        manifest, machine = await state(self, deadline)
        return _backup_of(KeyValue.load(_with_rows(machine.freeze(), early)), manifest)

    return torn


def _backup_of(machine: KeyValue, manifest: Manifest) -> Backup:
    async def body() -> AsyncIterator[bytes]:
        yield b"".join(records)

    records = [encode_record_head(block) + block for block in machine.freeze()]
    part = Part(HOME, machine.applied_index, len(records), 0, machine.digest())
    manifest = replace(manifest, checkpoint_bytes=sum(map(len, records)), log_bytes=0, parts=(part,))
    return Backup(part.index, backup_format.size_of(manifest), backup_format.encode(manifest, body()), lambda: None)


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
        (edit(Excerpts, "_current", ("Level.LINEARIZABLE", "Level.NONE")),),
        faults="isolate-follower",
        time_s_max=40.0,
    ),
    Mutant(
        "torn-backup",
        "Half of a backup's keys are read later than the others: it restores a state that the cluster never had.",
        (wrap(Backups, "begin", _in_two_halves),),
        faults="none",
        time_s_max=40.0,
    ),
)

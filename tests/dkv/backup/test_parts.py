"""A replica's side of a backup, when holds end early, frames are repeated and the backup's node dies."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from dkv.backup import parts
from dkv.backup.parts import Excerpts, FetchExcerpt, KeepExcerpts, PinExcerpt
from dkv.errors import Busy, SlotMoved
from dkv.kv.sharded import entries
from dkv.kv.state_machine import KeyValue
from dkv.protocol.backup_format import CHUNK_BYTES
from dkv.raft.contracts import Entry
from dkv.raft.storage.checkpoint import Records
from dkv.sharding.tasks import Tasks
from tests.dkv.backup.applying import TXN, apply

pytestmark = pytest.mark.asyncio

COMMAND = b"\1" * CHUNK_BYTES
BACKUP, OTHER = (1, 1), (1, 2)


@pytest.fixture
def machine():
    return KeyValue()


@pytest.fixture
def ask(machine):
    local, handlers = Mock(id=1, ownership=entries.Ownership(), store=AsyncMock()), {}
    local.replica = Mock(machine=machine, applied_index=2)
    local.replica.log.between.return_value = [Entry(COMMAND, 2, 1)]
    local.replica.state.has_bad_checkpoint = False
    local.replica.status().checkpoint_index = 0
    routing = Mock(me="n1.0", local={1: local}, hosted=lambda group: local, rpc=Mock(serve=handlers.__setitem__))
    Excerpts(routing, Mock(), Tasks(pytest.fail))
    return lambda request: handlers[type(request)](request, 0.0)


async def test_a_shard_can_be_captured_for_a_backup_only_while_the_backup_blocks_writes_to_it(ask, machine):
    apply(machine, entries.command_of(entries.Begin()))
    for hold in (None, TXN):
        with pytest.raises(SlotMoved):
            await ask(PinExcerpt(1, BACKUP, hold))
    apply(machine, entries.command_of(entries.Prepare(TXN, [1], entries.Part(held_prefix=""))))
    assert (await ask(PinExcerpt(1, BACKUP, TXN))).part.digest == machine.digest()
    apply(machine, entries.command_of(entries.Finish(TXN, entries.Verdict(entries.Branch.NONE))))
    with pytest.raises(SlotMoved):
        await ask(PinExcerpt(1, OTHER, TXN))


async def test_fetching_the_same_backup_chunk_twice_returns_the_same_data(ask):
    await ask(PinExcerpt(1, BACKUP, None))
    first, again = await asyncio.gather(*(ask(FetchExcerpt(1, BACKUP, 0)) for _ in range(2)))
    second = await ask(FetchExcerpt(1, BACKUP, len(first)))
    with pytest.raises(Busy):
        await ask(FetchExcerpt(1, BACKUP, 0))
    assert (again, await ask(FetchExcerpt(1, BACKUP, len(first)))) == (first, second)
    assert Records().feed(first + second) == [COMMAND]


@pytest.mark.parametrize("is_needed", [False, True], ids=["released", "its lease ends"])
async def test_a_new_backup_can_start_once_the_previous_backup_has_expired_or_been_released(
    ask, is_needed, monkeypatch
):
    monkeypatch.setattr(parts, "PINS_MAX", 1)
    await ask(PinExcerpt(1, BACKUP, None))
    with pytest.raises(Busy, match="already"):
        await ask(PinExcerpt(1, OTHER, None))
    monkeypatch.setattr(parts, "LEASE_S", 0 if is_needed else 3600)
    await ask(KeepExcerpts(BACKUP, is_needed))
    await asyncio.sleep(0.002)  # Timers fire in their order.
    await ask(PinExcerpt(1, OTHER, None))
    with pytest.raises(Busy, match="no longer"):
        await ask(FetchExcerpt(1, BACKUP, 0))

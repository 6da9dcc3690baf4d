"""A replica's side of a backup, when holds end early, frames are repeated and the backup's node dies."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from dkv.backup import parts
from dkv.backup.parts import Excerpts, FetchExcerpt, KeepExcerpts, PinExcerpt, ReadyExcerpt
from dkv.errors import Busy, SlotMoved
from dkv.kv.commands import Command, Op, Row
from dkv.kv.deletions import CLEARED_ROWS_MAX
from dkv.kv.sharded import entries
from dkv.kv.state_machine import KeyValue
from dkv.kv.versions import names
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
def host():
    return Mock(space=Mock(full=False))


@pytest.fixture
def local():
    return Mock(id=1, ownership=entries.Ownership(), store=AsyncMock())


@pytest.fixture
def ask(machine, local, host):
    handlers = {}
    local.replica = Mock(machine=machine, applied_index=2)
    local.replica.log.between.return_value = [Entry(COMMAND, 2, 1)]
    local.replica.state.has_bad_checkpoint = False
    local.replica.state.lacking_bytes = 0
    local.replica.status().checkpoint_index = 0
    routing = Mock(me="n1.0", local={1: local}, hosted=lambda group: local, rpc=Mock(serve=handlers.__setitem__))
    routing.home = local
    Excerpts(routing, host, Tasks(pytest.fail))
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


async def test_a_backup_waits_until_purged_rows_are_cleared_away_and_then_wants_a_checkpoint(ask, machine, local):
    for number in range(CLEARED_ROWS_MAX + 1):
        machine._rows.adopt(names.newest(names.stem_of(f"c/{number}")), Row(b"", 0, 2**40))
    assert await ask(ReadyExcerpt(1)) == (local.replica.me, 0)
    wanted = local.replica.state.want_checkpoint
    answers = [0]
    for command in (Command(Op.DELETE_PREFIX, names.under("c/")), Command(Op.CLOCK), Command(Op.CLOCK)):
        wanted.assert_not_called()
        apply(machine, command)
        local.replica.applied_index = machine.applied_index
        answers.append((await ask(ReadyExcerpt(1, answers[-1])))[1])
    assert answers == [0, parts.CLEARING, parts.CLEARING, machine.applied_index]
    wanted.assert_called_once_with(machine.applied_index)


async def test_a_purge_after_a_backup_has_begun_does_not_delay_it(ask, machine, local, monkeypatch):
    monkeypatch.setattr(Excerpts, "_open", lambda *_: Mock(checkpoint_bytes=0, log_bytes=0))
    purge = Command(Op.DELETE_PREFIX, names.under("c/"))
    apply(machine, purge)
    local.replica.applied_index = machine.applied_index
    _, index = await ask(ReadyExcerpt(1))
    apply(machine, purge)
    assert (await ask(ReadyExcerpt(1, index)))[1] == index > 0
    local.replica.status().checkpoint_index = index
    assert (await ask(ReadyExcerpt(1, index)))[1] == 0


async def test_a_node_without_room_for_a_checkpoint_still_serves_a_backup_after_a_purge(ask, machine, host, caplog):
    apply(machine, Command(Op.DELETE_PREFIX, names.under("c/")))
    host.space.full = True
    assert (await ask(ReadyExcerpt(1)))[1] == 0
    assert "may hold purged values" in caplog.text

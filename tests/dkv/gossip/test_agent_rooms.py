"""The agent's rooms by themselves: whom to call, what to remember, what to tell, where a place is."""

import errno
import logging
import random
from pathlib import Path

import pytest

from dkv.errors import StartupError
from dkv.gossip.agent.contacts import (
    ALONE_PAUSE_S_MAX,
    CALLED_MAX,
    EARLY_ROUNDS,
    KNOWN_FOR_S,
    PAUSE_S_MAX,
    Contacts,
)
from dkv.gossip.agent.journal import BURST_LINES, Journal
from dkv.gossip.agent.memory import Memory
from dkv.gossip.agent.names import NotFound, read_place
from dkv.gossip.agent.views import Views
from dkv.gossip.rpc.subscriptions import LogLine
from dkv.gossip.serf.events import Level, MemberChange, MemberEvent
from dkv.gossip.serf.snapshot_file import Clocks
from dkv.gossip.wire.encryption import Keyring
from dkv.gossip.wire.internal_queries import Member, Status
from dkv.gossip.wire.particulars import Address
from dkv.runtime.files import OS_FILES, OsFiles, Writable

HERE, A, B, C = (Address("127.0.0.1", port) for port in (1, 2, 3, 4))


def contacts(**known: Address) -> Contacts:
    return Contacts(known, random.Random(1), 0.0)


# --- whom to call -----------------------------------------------------------------------------------------------------


def test_seed_addresses_and_previously_known_members_are_contacted_until_they_join() -> None:
    calls = contacts(b=B, c=C)
    assert set(calls.choose([A, HERE], {HERE}, {"n1"}, 0.0)) == {A, B, C}
    assert set(calls.choose([A], {HERE, A}, {"n1", "b"}, 1.0)) == {C}  # b is known of; Serf itself calls the failed
    assert calls.choose([A], {HERE}, {"n1", "a", "b", "c"}, 2.0) == [A]  # a seed that failed
    assert calls.known == {}


def test_only_a_few_previously_known_members_are_contacted_and_all_are_forgotten_after_a_day() -> None:
    calls = contacts(**{f"m{i}": Address("10.0.0.1", i + 1) for i in range(100)})
    assert len(calls.choose([], {HERE}, (), 0.0)) == CALLED_MAX
    assert calls.choose([], {HERE}, (), KNOWN_FOR_S + 1) == []


def test_pauses_between_join_attempts_grow_and_are_reset_when_the_node_finds_a_peer() -> None:
    calls = contacts()
    alone = [calls.pause_s(alone=True) for _ in range(12)]
    assert alone[0] < 0.3
    assert ALONE_PAUSE_S_MAX * 0.7 < alone[-1] < ALONE_PAUSE_S_MAX * 1.3
    company, early = [], []
    for _ in range(12):
        company.append(calls.pause_s(alone=False))
        early.append(calls.is_early(5))
    assert company[0] < 0.3
    assert PAUSE_S_MAX * 0.7 < company[-1] < PAUSE_S_MAX * 1.3
    assert sum(early) == EARLY_ROUNDS
    assert not calls.is_early(5)
    calls.pause_s(alone=True)
    calls.pause_s(alone=False)
    assert calls.is_early(5)
    assert not calls.is_early(1000)


def test_the_warning_that_no_seed_answers_is_rate_limited() -> None:
    calls, why = contacts(), {"127.0.0.1:2": "Connection refused"}
    said = [now for now in range(600) if calls.complaint(why, float(now))]
    assert said[0] == 5
    assert len(said) < 20
    assert "127.0.0.1:2: Connection refused" in contacts().complaint(why, 5.0)
    assert contacts().complaint({}, 5.0) == ""


# --- what to remember -------------------------------------------------------------------------------------------------


def joined(name: str, address: Address) -> MemberEvent:
    return MemberEvent(MemberChange.JOIN, Member(node=name, address=address, tags={}))


class FullDisk(OsFiles):
    full = False

    def create(self, path: Path) -> Writable:
        if self.full:
            raise OSError(errno.ENOSPC, "No space left on device")
        return super().create(path)


@pytest.mark.asyncio
async def test_members_clocks_and_keyring_are_restored_after_a_restart(tmp_path: Path) -> None:
    memory = Memory(tmp_path, OS_FILES, lambda: Clocks(5, 6, 7), print)
    snapshot, keyring = await memory.recall()
    assert (snapshot.alive, keyring) == ({}, None)
    memory.note(joined("a b", A))
    assert await memory.flush()
    memory.note(joined("c", C))
    memory.note_keyring(Keyring(bytes(16)))
    assert await memory.flush()
    again, ring = await (second := Memory(tmp_path, OS_FILES, Clocks, print)).recall()
    assert again.alive == {"a b": A, "c": C}
    assert again.clocks == Clocks(5, 6, 7)
    assert ring == Keyring(bytes(16))
    await second.close()


@pytest.mark.asyncio
async def test_no_members_are_restored_after_the_node_itself_has_left(tmp_path: Path) -> None:
    memory = Memory(tmp_path, OS_FILES, lambda: Clocks(5, 6, 7), print)
    await memory.recall()
    memory.note(joined("a", A))
    assert await memory.flush()
    memory.note_leave()
    memory.note(joined("b", B))
    await memory.close()
    assert (tmp_path / "serf.snapshot").read_text().endswith("leave\n")
    snapshot, _ = await (second := Memory(tmp_path, OS_FILES, Clocks, print)).recall()
    assert (snapshot.alive, snapshot.clocks) == ({}, Clocks())
    await second.close()


@pytest.mark.asyncio
async def test_a_snapshot_write_on_a_full_disk_is_reported_and_retried_later(tmp_path: Path) -> None:
    files, complaints = FullDisk(), list[str]()
    memory = Memory(tmp_path, files, Clocks, complaints.append)
    await memory.recall()
    files.full = True
    memory.note(joined("a", A))
    memory.note_keyring(Keyring(bytes(16)))
    assert not await memory.flush()
    assert "No space left on device" in complaints[0]
    files.full = False
    memory.note(joined("b", B))
    assert await memory.flush()
    await memory.close()
    assert "alive: a 127.0.0.1:2\nalive: b 127.0.0.1:3\n" in (tmp_path / "serf.snapshot").read_text()
    assert (tmp_path / "keyring.json").exists()


@pytest.mark.asyncio
async def test_a_keyring_that_cannot_be_read_stops_the_start(tmp_path: Path) -> None:
    (tmp_path / "keyring.json").write_text("{}")
    memory = Memory(tmp_path, OS_FILES, Clocks, print)
    with pytest.raises(StartupError, match="not a list of keys"):
        await memory.recall()
    await memory.close()


# --- what to tell -----------------------------------------------------------------------------------------------------


@pytest.fixture(name="times")
def _times() -> list[float]:
    return [0.0]


def test_gossip_log_lines_are_rate_limited_and_dropped_lines_are_counted(
    times: list[float], caplog: pytest.LogCaptureFixture
) -> None:
    shown = list[LogLine]()
    journal = Journal(lambda: times[0], lambda: 1_000_000_000.0, shown.append)
    with caplog.at_level(logging.DEBUG, "dkv.gossip"):
        for number in range(BURST_LINES + 50):
            journal.write(Level.INFO, f"line {number}")
        assert len(shown) == BURST_LINES
        assert shown[0].text == "2001/09/09 01:46:40 [INFO] agent: line 0"
        times[0] += 1.0
        journal.member(joined("n9", A))
    assert shown[-1].text == "2001/09/09 01:46:40 [INFO] serf: EventMemberJoin: n9 127.0.0.1"
    assert vars(caplog.records[-1])["missing_lines"] == 50
    assert vars(caplog.records[-1])["member"] == "n9"
    assert journal.tail.since("INFO") == shown


def test_refused_foreign_packets_are_logged_only_once_every_few_seconds(times: list[float]) -> None:
    shown = list[LogLine]()
    journal = Journal(lambda: times[0], lambda: 0.0, shown.append)
    for _ in range(1000):
        journal.refused("label", A, "the message has the gossip label of another cluster")
        times[0] += 0.01
    assert len(shown) == 2


# --- where a place is -------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("place", "address"),
    [
        ("10.0.0.1:80", ("10.0.0.1", 80)),
        ("db", ("db", 7946)),
        ("db:1", ("db", 1)),
        ("[::1]:5", ("::1", 5)),
        ("[::1]", ("::1", 7946)),
        ("::1", ("::1", 7946)),
    ],
)
def test_a_valid_address_is_parsed_and_gets_the_default_port_if_it_has_none(
    place: str, address: tuple[str, int]
) -> None:
    assert read_place(place, 7946) == address


@pytest.mark.parametrize("place", ["", ":80", "db:", "db:x", "db:0", "db:70000", "[::1]x", "[]"])
def test_parsing_an_invalid_address_raises_not_found(place: str) -> None:
    with pytest.raises(NotFound):
        read_place(place, 7946)


# --- what the node sees -----------------------------------------------------------------------------------------------


def test_a_member_view_records_when_its_status_last_changed() -> None:
    def member(name: str, status: Status, **tags: str) -> Member:
        return Member(node=name, address=A, tags=tags, status=status)

    views = Views()
    views.update([member("b", Status.ALIVE), member("a", Status.ALIVE)], 1.0)
    views.update([member("b", Status.FAILED), member("a", Status.ALIVE, rack="7")], 2.0)
    assert [(view.name, view.since) for view in views.all()] == [("a", 1.0), ("b", 2.0)]
    assert views.all()[0].tags == {"rack": "7"}
    views.update([member("a", Status.ALIVE)], 3.0)
    views.update([member("a", Status.ALIVE), member("b", Status.FAILED)], 4.0)
    assert [(view.name, view.since) for view in views.all()] == [("a", 1.0), ("b", 4.0)]

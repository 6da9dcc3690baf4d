"""The log: what was committed is there again, and nothing else is.

Crashes and full disks with real processes: ``test_storage_crashes``.
"""

import logging
import shutil
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from dkv.errors import StartupError
from dkv.kv.features import JOURNAL, LATEST
from dkv.raft.contracts import GENESIS, LoggedState
from dkv.raft.options import Options
from dkv.raft.storage import segments
from dkv.raft.storage.data_directory import RESERVE_BYTES_MAX
from dkv.raft.storage.storage import Storage
from tests.tiers import scaled

A, B = "a.00000001", "b.00000002"


def appended(log, entries):
    for entry in entries:
        log.append(entry)


def test_a_new_groups_log_begins_with_the_genesis_entries(tmp_path, open_storage):
    with open_storage(tmp_path) as storage:
        assert storage.groups == ()
        storage.found_group(1, [A])
        assert storage.group(1).load() == LoggedState(list(GENESIS), 0, None, 1, (A,))
        assert storage.commit() is None
    with open_storage(tmp_path) as storage:
        assert storage.groups == (1,)
        assert storage.group(1).load() == LoggedState(list(GENESIS), 0, None, 1, (A,))


def test_the_last_written_identity_is_loaded_after_reopening(tmp_path, open_storage):
    with open_storage(tmp_path) as storage:
        storage.write_identity(b"one")
        storage.write_identity(b"two\x00")
    with open_storage(tmp_path) as storage:
        assert storage.identity == b"two\x00"


def test_reopening_restores_committed_changes_and_drops_uncommitted_ones(tmp_path, open_storage, make_entry):
    with open_storage(tmp_path) as storage:
        storage.found_group(1, [A])
        log = storage.group(1)
        appended(log, [make_entry(2), make_entry(3)])
        log.set_hard_state(3, B)
        log.set_commit_index(2)
        assert storage.commit() == 2
        log.append(make_entry(4))
        log.set_hard_state(4, None)
    with open_storage(tmp_path) as storage:
        expected = LoggedState([*GENESIS, make_entry(2), make_entry(3)], 3, B, 2, (A,))
        assert storage.group(1).load() == expected


def test_entries_truncated_and_rewritten_in_one_commit_reload_with_the_new_terms(tmp_path, open_storage, make_entry):
    with open_storage(tmp_path) as storage:
        storage.found_group(1, [A])
        log = storage.group(1)
        appended(log, [make_entry(index) for index in range(2, 8)])
        storage.commit()
        log.truncate_from(4)
        appended(log, [make_entry(index, term=2) for index in (4, 5)])
        storage.commit()
    with open_storage(tmp_path) as storage:
        entries = storage.group(1).load().entries
        assert entries == [*GENESIS, make_entry(2), make_entry(3), make_entry(4, 2), make_entry(5, 2)]


def test_the_logs_of_two_groups_do_not_affect_each_other(tmp_path, open_storage, make_entry):
    with open_storage(tmp_path) as storage:
        for group in (1, 2):
            storage.found_group(group, [A])
        for index in range(2, 10):
            storage.group(1).append(make_entry(index, term=1))
            storage.group(2).append(make_entry(index, term=2))
            storage.commit()
        storage.group(1).truncate_from(5)
        storage.group(2).trim_to(6, [A, B])
        storage.group(2).set_hard_state(2, A)
        storage.commit()
    with open_storage(tmp_path) as storage:
        one, two = storage.group(1).load(), storage.group(2).load()
        assert one == LoggedState([*GENESIS, *(make_entry(i, 1) for i in (2, 3, 4))], 0, None, 1, (A,))
        assert two == LoggedState([make_entry(i, 2) for i in (6, 7, 8, 9)], 2, A, 1, (A, B))


def test_a_snapshot_resets_the_log_to_its_base(tmp_path, open_storage, make_entry):
    base = [make_entry(99, 7), make_entry(100, 7)]
    with open_storage(tmp_path) as storage:
        storage.found_group(1, [A])
        log = storage.group(1)
        appended(log, [make_entry(index) for index in range(2, 50)])
        storage.commit()
        log.append(make_entry(50))
        log.reset(base, [B])
        log.append(make_entry(101, 8))
        storage.commit()
    with open_storage(tmp_path) as storage:
        assert storage.group(1).load() == LoggedState([*base, make_entry(101, 8)], 0, None, 100, (B,))


def test_a_snapshot_reset_also_drops_entries_beyond_the_snapshots_index(tmp_path, open_storage, make_entry):
    base = [make_entry(19, 7), make_entry(20, 7)]
    with open_storage(tmp_path) as storage:
        storage.found_group(1, [A])
        log = storage.group(1)
        appended(log, [make_entry(index) for index in range(2, 50)])
        storage.commit()
        log.reset(base, [B])
        storage.commit()
        appended(log, [make_entry(21, 8)])
        storage.commit()
    with open_storage(tmp_path) as storage:
        assert storage.group(1).load().entries == [*base, make_entry(21, 8)]


def test_a_data_directory_that_is_in_use_cannot_be_opened_again(tmp_path, open_storage):
    in_use = pytest.raises(StartupError, match=r"in use by another process \(pid \d+\)")
    with open_storage(tmp_path), in_use:
        Storage(tmp_path)
    with open_storage(tmp_path):
        pass


def test_the_disk_space_reserve_is_bounded_by_default_and_can_be_configured(tmp_path, open_storage):
    with open_storage(tmp_path / "a") as storage:
        assert 0 < storage.reserve_bytes <= RESERVE_BYTES_MAX
        assert storage.free_bytes() > 0
    with open_storage(tmp_path / "b", reserve_bytes=1 << 60) as storage:
        assert storage.reserve_bytes == 1 << 60


# ---- the dumb twin


@dataclass
class Twin:
    """A group's log in memory, with what the last commit made durable."""

    entries: list = field(default_factory=lambda: list(GENESIS))
    term: int = 0
    vote: str | None = None
    commit_index: int = 1
    base_voters: tuple = (A,)

    def copy(self):
        return replace(self, entries=list(self.entries))


def change(log, twin, make_entry, verb, number):
    """Do one thing to both, wherever it is legal."""
    first, last = twin.entries[0].index, twin.entries[-1].index
    if verb == "append":
        for index in range(last + 1, last + 2 + number % 5):
            entry = make_entry(index, twin.term, number * 100)
            twin.entries.append(entry)
            log.append(entry)
    elif verb == "truncate" and last > max(first + 1, twin.commit_index):
        lowest = max(first + 1, twin.commit_index) + 1
        index = lowest + number % (last + 1 - lowest)
        del twin.entries[index - first :]
        log.truncate_from(index)
    elif verb == "trim":
        index = first + number % (last - first)
        twin.base_voters = (A, B)[: 1 + number % 2]
        del twin.entries[: index - first]
        log.trim_to(index, twin.base_voters)
    elif verb == "reset":
        index = max(twin.commit_index, first + 1) + number
        twin.entries = [make_entry(index - 1, twin.term + 1), make_entry(index, twin.term + 1)]
        twin.base_voters, twin.commit_index = (B,), index
        log.reset(twin.entries, twin.base_voters)
    elif verb == "hard state":
        twin.term, twin.vote = twin.term + number % 3 + 1, (None, A, B)[number % 3]
        log.set_hard_state(twin.term, twin.vote)
    elif verb == "commit index":
        twin.commit_index = max(twin.commit_index, first + number % (last - first + 1))
        log.set_commit_index(twin.commit_index)


def same(loaded, twin, written_commit_index):
    assert loaded.entries == twin.entries
    assert (loaded.term, loaded.vote, loaded.base_voters) == (twin.term, twin.vote, twin.base_voters)
    assert written_commit_index <= loaded.commit_index <= twin.commit_index


VERBS = ["append", "append", "truncate", "trim", "reset", "hard state", "commit index", "commit", "commit", "crash"]


@settings(max_examples=scaled(60), derandomize=True, deadline=None, suppress_health_check=list(HealthCheck))
@given(steps=st.lists(st.tuples(st.sampled_from(VERBS), st.sampled_from([1, 7]), st.integers(0, 30)), max_size=40))
@pytest.mark.parametrize("level", [JOURNAL, LATEST])
def test_reloaded_storage_matches_a_simple_in_memory_model_after_random_operations(
    level, steps, tmp_path_factory, make_entry
):
    directory = tmp_path_factory.mktemp("twin")
    storage = Storage(directory)
    storage.write_identity(b"n1")
    storage.raise_format(level)
    working = {group: Twin() for group in (1, 7)}
    for group in working:
        storage.found_group(group, [A])
    durable = {group: twin.copy() for group, twin in working.items()}
    written_commit_index = dict.fromkeys(working, 1)
    try:
        for verb, group, number in [*steps, ("crash", 1, 0)]:
            if verb == "commit":
                storage.commit()
                durable = {group: twin.copy() for group, twin in working.items()}
            elif verb == "crash":
                image = tmp_path_factory.mktemp("twin")
                for path in directory.iterdir():
                    shutil.copy(path, image)
                storage.close()
                shutil.rmtree(directory)
                directory = image
                storage = Storage(directory)
                for group, twin in durable.items():
                    loaded = storage.group(group).load()
                    same(loaded, twin, written_commit_index[group])
                    twin.commit_index = written_commit_index[group] = loaded.commit_index
                working = {group: twin.copy() for group, twin in durable.items()}
            else:
                change(storage.group(group), working[group], make_entry, verb, number)
    finally:
        storage.close()
        shutil.rmtree(directory)


def test_concurrent_commits_and_identity_writes_lose_no_data(tmp_path, open_storage, make_entry):
    """A slow disk's turn is written in a thread, and somebody may write the node's identity meanwhile."""

    def append():
        for index in range(2, 60):
            storage.group(1).append(make_entry(index))
            storage.commit()

    with open_storage(tmp_path) as storage, ThreadPoolExecutor(1) as thread:
        storage.found_group(1, [A])
        appending = thread.submit(append)
        for number in range(20):
            storage.write_identity(b"%d" % number)
        appending.result()
    with open_storage(tmp_path) as storage:
        assert storage.identity == b"19"
        assert storage.group(1).load().entries == [*GENESIS, *map(make_entry, range(2, 60))]


@pytest.mark.parametrize("levels", [(LATEST,), (JOURNAL, LATEST), (LATEST, JOURNAL)])
def test_an_older_dkv_version_refuses_a_journal_written_in_a_newer_format(levels, tmp_path, monkeypatch):
    storage = Storage(tmp_path)
    storage.write_identity(b"n1")
    for level in levels:
        storage.raise_format(level)
    storage.close()
    storage = Storage(tmp_path)
    storage.write_identity(b"n1 again")  # Every later segment has that format.
    storage.close()
    monkeypatch.setattr(segments, "FORMAT", JOURNAL)
    with pytest.raises(StartupError, match=f"written by a newer dkv .format {LATEST}"):
        Storage(tmp_path)


SMALL = Options(journal_bytes=32 * 1024, segment_bytes_min=0)


def write_entries(storage, make_entry, count, size_bytes=0):
    storage.found_group(1, (A,))
    for index in range(2, 2 + count):
        storage.group(1).append(make_entry(index, size_bytes=size_bytes))
        storage.commit()


def test_a_log_written_with_small_segment_limits_can_be_opened_with_the_default_limits(
    tmp_path, open_storage, make_entry, caplog
):
    with open_storage(tmp_path, options=SMALL) as storage:
        write_entries(storage, make_entry, 20, 500)
    count = len([*tmp_path.glob("segment-*")])
    with caplog.at_level(logging.INFO), open_storage(tmp_path) as storage:
        assert storage.entries(1)[2:] == [make_entry(index, size_bytes=500) for index in range(2, 22)]
    assert count >= 4
    assert (tmp_path / "journal").stat().st_size == SMALL.journal_bytes
    assert caplog.messages == [f"read the log from the journal and {count} segments"]


@pytest.mark.parametrize(("torn_halves", "last_index"), [((), 2), ((1,), 2), ((0, 1), 1)])
def test_startup_logs_a_message_if_the_last_journal_record_is_partly_written(
    tmp_path, open_storage, make_entry, caplog, torn_halves, last_index
):
    with open_storage(tmp_path, options=SMALL) as storage:
        write_entries(storage, make_entry, 1)
    data = bytearray((tmp_path / "journal").read_bytes())
    at = data.index(make_entry(2).command)
    for half in torn_halves:
        data[at + half * len(data) // 2 + 1] = 0
    (tmp_path / "journal").write_bytes(data)
    with caplog.at_level(logging.INFO), open_storage(tmp_path) as storage:
        assert storage.entries(1)[-1].index == last_index
    assert ("torn record" in caplog.text) == bool(torn_halves)

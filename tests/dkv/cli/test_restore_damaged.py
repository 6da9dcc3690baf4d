"""``dkv restore`` and ``dkv recover`` on damaged directories. ``tests/sim/salvage.py`` draws many more damages."""

import errno
import os
import shutil
import time
from contextlib import closing
from pathlib import Path

import pytest

from dkv.backup.restore import REVISION_GAP, write_checkpoint
from dkv.backup.survivors import survivors_in
from dkv.cluster import damage, set_aside
from dkv.cluster import identity as identities
from dkv.directory import MemberInfo, encode_hints
from dkv.errors import StartupError
from dkv.kv import locks
from dkv.kv.commands import Batch, Command, Op, encode_batch
from dkv.kv.state_machine import KeyValue
from dkv.raft.contracts import NO_OP, CheckpointHeader, Damaged, Entry
from dkv.raft.storage import segments
from dkv.raft.storage.directory_lock import DirectoryLock
from dkv.raft.storage.journal import BLOCK_BYTES
from dkv.raft.storage.log_database import FORMAT_MAX, PAGE_BYTES
from dkv.raft.storage.storage import Storage
from dkv.runtime import files
from dkv.runtime.files import OS_FILES
from tests.dkv.cli.directory_states import after_kills, contents
from tests.sim.corruption import with_bit_flipped, with_block
from tests.sim.old_log import empty_wal, storage_of
from tests.sim.sweep import _without_flushes
from tests.system.commands import answer, dkv
from tests.system.kept_data import KEPT, unpack

CLUSTER, OTHER = "a" * 20, "b" * 20
VOTERS = ("n1.00000001", "n2.00000002", "n3.00000003")
CHECKPOINT, IN_SEGMENTS, LAST = 10, 20, 30
FRAME_BYTES = 24 + PAGE_BYTES


@pytest.fixture(autouse=True)
def _quick():
    with _without_flushes():
        yield


def make(directory, file_format=segments.FORMAT, cluster=CLUSTER, voters=VOTERS):
    """The directory of a killed node. Entry i sets ``key/i`` and grants a lock; the log begins at entry 4."""
    me = next((voter for voter in voters if voter.startswith(directory.name)), voters[0])
    identity, machine = identities.Identity(cluster=cluster, name=me[:2], identity=me, founder=voters[0]), KeyValue()
    running = directory.with_name("running")
    with closing(storage_of(file_format, running)) as storage:
        storage.write_identity(identities.encode(identity))
        storage.raise_format(file_format)
        storage.found_group(1, voters)
        storage.be_sparing(file_format > FORMAT_MAX)
        (running / "members.json").write_bytes(encode_hints([MemberInfo(me, me[:2], "127.0.0.1:1", "127.0.0.1:1")]))
        log = storage.group(1)
        log.set_hard_state(1, None)
        for index in range(2, LAST + 1):
            commands = [Command(Op.SET, f"key/{index}", f"value {index}."), locks.lock(f"lock/{index}", "me", 500)]
            entry = Entry(b"\0" + encode_batch(Batch(0, commands)), index, 1)
            machine.apply(index, entry.command[1:])
            log.append(entry)
            log.set_commit_index(index)
            if index == CHECKPOINT:
                header = CheckpointHeader(cluster, 1, Entry(NO_OP, index - 1, 1), Entry(NO_OP, index, 1), voters)
                write_checkpoint(running, header, machine.freeze())
                log.trim_to(4, voters)
            storage.commit()
            if index in (CHECKPOINT, IN_SEGMENTS):
                storage.write_identity(identities.encode(identity))  # That writes a segment.
        shutil.copytree(running, directory)
    shutil.rmtree(running)
    return directory


def spoil(directory, index):
    """A wrong bit in every copy of the entry."""
    for path in directory.glob("[jls]*"):
        path.write_bytes(path.read_bytes().replace(b"value %d." % index, b"value %d/" % index))


def change(path, how, *arguments):
    path.write_bytes(how(path.read_bytes(), *arguments))


def newest_segment(directory):
    return max(directory.glob("segment-*"), key=lambda path: int(path.name.partition("-")[2]))


def state_of(directory):
    """The last index whose key is there. All earlier keys are, and no later one."""
    with survivors_in([directory], lambda *told: None) as found:
        values = [found.home.get(f"key/{index}") for index in range(2, found.keys + 2)]
        assert [row.value for row in values] == [f"value {index}." for index in range(2, found.keys + 2)]
        return found.keys + 1


def restored(*sources, lacking=""):
    """With ``lacking``, both commands must refuse with these words, and go on with ``--partial``."""
    target, before = sources[0].with_name("restored"), [contents(each) for each in sources]
    recover = ["recover", *(f"--data-dir={each}" for each in sources)]
    for command in (["restore", *sources, "--data-dir", target], [*recover, "--yes", "--force"]) if lacking else ():
        refused = dkv(*command, code=1)
        assert lacking in refused.stderr
        assert "--partial" in refused.stderr
        assert "--revision-above" in refused.stdout
        assert not target.exists()
    dkv(*recover, "--dry-run", "--force")
    told = answer("restore", *sources, "--data-dir", target, *(["--partial"] if lacking else []))
    assert [contents(each) for each in sources] == before
    assert bool(told["missing_entries"]) == bool(lacking)
    return {**told, "last": state_of(target)}


@pytest.mark.parametrize("file_format", [1, FORMAT_MAX, 4, 5, segments.FORMAT])
def test_restore_succeeds_if_the_damaged_log_entries_are_already_in_the_checkpoint(file_format, tmp_path):
    directory = make(tmp_path / "n1", file_format)
    empty_wal(directory)
    (directory / "lock").unlink(missing_ok=True)
    spoil(directory, 6)
    told = restored(directory)
    assert told["last"] == LAST
    assert "is damaged" in told["damage"][0]["what"]


@pytest.mark.parametrize(
    ("file_format", "index", "last", "lacking"),
    [
        (segments.FORMAT, 15, 14, "entries 15 to 30 of group 1 are missing."),
        (segments.FORMAT, 25, 24, "entries 25 to 30 of group 1 are missing."),
        (5, 15, 10, "entries 11 to 30 of group 1 are missing."),
        (FORMAT_MAX, 15, 14, "entries 15 to 30 of group 1 are missing."),
        (FORMAT_MAX, 30, 29, "entry 30 of group 1 is missing."),
    ],
)
def test_a_partial_restore_stops_before_a_log_gap_and_starts_revisions_above_the_log(
    file_format, index, last, lacking, tmp_path
):
    directory = make(tmp_path / "n1", file_format)
    empty_wal(directory)
    spoil(directory, index)
    for path in directory.iterdir():
        os.utime(path, (time.time() + 3600,) * 2)  # The state's age adds nothing.
    told = restored(directory, lacking=lacking)
    assert (told["last"], told["origin_revision"], told["revision"]) == (last, last, LAST + REVISION_GAP)
    assert told["missing_entries"] == [{"group": 1, "first_index": last + 1, "last_index": LAST, "is_end_proven": True}]
    assert answer("recover", "--data-dir", directory, "--yes", "--partial")["revision"] == LAST + REVISION_GAP
    assert state_of(directory) == last


def test_restore_reports_missing_entries_even_if_the_header_of_every_log_segment_is_damaged(tmp_path):
    directory = make(tmp_path / "n1", 5)
    for path in directory.glob("segment-*"):
        change(path, with_bit_flipped, 10, 0)
    assert restored(directory, lacking="entries 11 to 30 of group 1 are missing.")["last"] == CHECKPOINT


def test_if_the_log_end_is_unknown_the_revision_gap_uses_the_age_of_the_oldest_file(tmp_path):
    directory = make(tmp_path / "n1")
    change(directory / "journal", lambda data: bytes(len(data)))
    os.utime(directory / f"checkpoint-1-{CHECKPOINT}", (time.time() - 86_400,) * 2)
    told = restored(directory, lacking="entries of group 1 from 21 on may be missing")
    assert told["last"] == IN_SEGMENTS
    assert told["revision"] >= IN_SEGMENTS + REVISION_GAP + 86_400_000


def test_restore_starts_revisions_above_the_log_index_of_a_damaged_checkpoint(tmp_path):
    directory = make(tmp_path / "n1")
    (directory / f"checkpoint-1-{5 * REVISION_GAP}").write_bytes(b"cut")
    assert restored(directory)["revision"] >= 6 * REVISION_GAP


@pytest.mark.parametrize(("frame", "is_noticed"), [(0, True), (-20, True), (-1, False)])
def test_commits_lost_from_the_sqlite_wal_are_reported_unless_a_crash_explains_them(frame, is_noticed, tmp_path):
    wal = make(tmp_path / "n1", FORMAT_MAX) / "log.db-wal"
    change(wal, with_bit_flipped, wal.stat().st_size + frame * FRAME_BYTES + 100 if frame else 17, 0)
    if frame:
        told = restored(wal.parent, lacking="may be missing" if is_noticed else "")
    else:  # All of this short log was in the WAL, also the node's name.
        assert "--id" in dkv("recover", "--data-dir", wal.parent, "--yes", "--partial", code=1).stderr
        told = answer("restore", wal.parent, "--data-dir", tmp_path / "restored", "--partial")
    assert CHECKPOINT <= state_of(tmp_path / "restored") < LAST
    assert any("log.db-wal" in each["what"] for each in told["damage"]) == is_noticed


def test_an_unreadable_journal_block_loses_no_entries_in_restore_or_recover(tmp_path, monkeypatch):
    def read_at(self, offset, size_bytes):
        if self._file.name == str(directory / "journal") and offset <= 3 * BLOCK_BYTES < offset + size_bytes:
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return readable(self, offset, size_bytes)

    directory, readable = make(tmp_path / "n1"), files._OpenFile.read_at
    monkeypatch.setattr(files._OpenFile, "read_at", read_at)
    assert restored(directory)["last"] == LAST
    kept = answer("recover", "--data-dir", directory, "--yes")["kept"]
    assert state_of(Path(kept)) == LAST


def test_files_of_another_cluster_are_never_used(tmp_path):
    directory, other = make(tmp_path / "n1"), make(tmp_path / "other", cluster=OTHER, voters=("n1.0000000f",))
    segment = newest_segment(other)
    shutil.copy(segment, directory)
    told = restored(directory, lacking="entries 11 to 30 of group 1 are missing.")
    assert told["damage"] == [{"directory": str(directory), "what": f"{segment.name} belongs to another log"}]
    shutil.copy(other / f"checkpoint-1-{CHECKPOINT}", directory)
    refused = dkv("restore", directory, "--data-dir", tmp_path / "none", "--partial", code=1).stderr
    assert "belongs to another cluster" in refused
    assert "entries 2 to 30 of group 1 are missing" in refused
    shutil.copy(other / "journal", directory)
    assert "several logs" in dkv("restore", directory, "--data-dir", tmp_path / "none", "--partial", code=1).stderr


@pytest.mark.parametrize(
    ("file_format", "names", "said"),
    [(segments.FORMAT, "[js]*", "several logs"), (segments.FORMAT, "[jls]*", OTHER), (FORMAT_MAX, "log.db*", OTHER)],
)
def test_restore_refuses_a_directory_whose_log_was_replaced_by_another_clusters(file_format, names, said, tmp_path):
    directory = make(tmp_path / "n1", file_format)
    for path in make(tmp_path / "other", file_format, OTHER, ("n1.0000000f",)).glob(names):
        shutil.copy(path, directory)
    assert said in dkv("restore", directory, "--data-dir", tmp_path / "none", "--partial", code=1).stderr


def test_recovery_discards_the_files_of_a_replica_that_was_shut_down_because_of_damage(tmp_path):
    directory = make(tmp_path / "n1")
    with closing(Storage(directory)) as storage:
        storage.found_group(2, VOTERS[:1])  # As a start has emptied it, when its log was damaged.
        storage.closed_replicas.add(2)
    header = CheckpointHeader(CLUSTER, 2, Entry(NO_OP, 8, 1), Entry(NO_OP, 9, 1), VOTERS[:1])
    write_checkpoint(directory, header, KeyValue().freeze())
    assert answer("recover", "--data-dir", directory, "--yes")["keys"] == LAST - 1
    assert not list(directory.glob("closed-*"))


def test_log_records_from_before_a_recovery_are_never_used(tmp_path):
    directory = make(tmp_path / "n1", 5)
    with closing(Storage(directory)) as storage:
        storage.found_group(2, VOTERS)
    dkv("recover", "--data-dir", directory, "--yes")
    change(newest_segment(directory), with_bit_flipped, 10, 0)
    with survivors_in([directory], lambda *told: None) as found:
        assert (list(found.choices), found.keys) == ([1], LAST - 1)


def test_several_damaged_directories_fill_each_others_log_gaps(tmp_path):
    first, second = make(tmp_path / "n1"), make(tmp_path / "n2")
    spoil(first, 15)
    spoil(second, 25)
    change(second / f"checkpoint-1-{CHECKPOINT}", with_bit_flipped, 300, 0)
    assert restored(second, first)["last"] == LAST
    dkv("recover", "--data-dir", second, "--data-dir", first, "--yes")  # Neither would start, so they are no majority.
    assert state_of(second) == LAST


def test_restore_warns_of_possibly_missing_entries_unless_a_majority_of_the_logs_are_complete(tmp_path):
    first, second, third = (make(tmp_path / name) for name in ("n1", "n2", "n3"))
    (first / "journal").unlink()
    assert restored(first, second, lacking="from 31 on may be missing")["last"] == LAST
    shutil.rmtree(tmp_path / "restored")
    assert restored(first, second, third)["last"] == LAST


def test_a_log_that_ends_before_its_only_checkpoint_is_reported_as_missing_entries(tmp_path):
    directory = make(tmp_path / "n1")
    with survivors_in([directory], lambda *told: None) as found:
        header = CheckpointHeader(CLUSTER, 1, Entry(NO_OP, 39, 1), Entry(NO_OP, 40, 1), VOTERS)
        write_checkpoint(directory, header, found.blocks(40, ()))
    assert restored(directory)["origin_revision"] == 40  # It may be a snapshot that was not installed yet.
    shutil.rmtree(tmp_path / "restored")
    (directory / f"checkpoint-1-{CHECKPOINT}").unlink()
    restored(directory, lacking="from 41 on may be missing")


def test_a_set_aside_folder_is_read_but_a_healthy_directorys_state_is_preferred(tmp_path):
    directory, healthy = make(tmp_path / "n1"), make(tmp_path / "n2")
    damage.record(directory, Damaged("its state is not the majority's"), OS_FILES)
    plan = set_aside.SetAside(node="n1", cluster=CLUSTER, elder="", keys=None, at="", identity=VOTERS[0], damage="x")
    set_aside.begin(directory, plan)
    set_aside.finish(directory)
    folder = directory / plan.folder
    assert str(folder) in dkv("restore", directory, "--data-dir", tmp_path / "none", code=1).stderr
    told = restored(folder, lacking="from 31 on may be missing")
    assert (told["last"], "not the majority's" in told["damage"][0]["what"]) == (LAST, True)
    header = CheckpointHeader(CLUSTER, 1, Entry(NO_OP, 19, 1), Entry(NO_OP, 20, 1), VOTERS)
    write_checkpoint(folder, header, KeyValue().freeze())
    assert answer("restore", folder, healthy, "--data-dir", tmp_path / "both", "--partial")["keys"] == LAST - 1


def test_a_node_and_a_restore_cannot_use_the_same_data_directory_at_the_same_time(tmp_path):
    directory = make(tmp_path / "n1")
    with survivors_in([directory], lambda *told: None), pytest.raises(StartupError, match="in use"):
        DirectoryLock(directory)
    with closing(Storage(directory)):
        assert "dkv backup" in dkv("restore", directory, "--data-dir", tmp_path / "none", code=1).stderr


@pytest.mark.slow
@pytest.mark.parametrize("file_format", [FORMAT_MAX, segments.FORMAT])
def test_a_killed_recovery_of_a_damaged_directory_can_be_repeated(file_format, tmp_path):
    directory = make(tmp_path / "n1", file_format)
    empty_wal(directory)
    spoil(directory, 15)
    old = {name: data for name, data in contents(directory).items() if name.name != "lock"}
    for copy in after_kills(directory, "recover", "--yes", "--partial"):
        assert state_of(copy) == 14
        dkv("recover", "--data-dir", copy, "--yes", "--partial")
        damage.open_storage(copy, None).close()
        assert (state_of(copy), old.items() <= contents(copy / f"before-recovery-{CLUSTER}").items()) == (14, True)


@pytest.mark.parametrize("name", ["level-3", "level-5-sharded"])
@pytest.mark.parametrize("group", [1, 2])
@pytest.mark.slow
def test_a_partial_restore_of_a_sharded_cluster_keeps_the_undamaged_groups(name, group, tmp_path):
    unpack(KEPT / f"{name}.tar.xz", tmp_path)
    whole = answer("restore", tmp_path / "n1", "--data-dir", tmp_path / "whole")
    (checkpoint,) = (tmp_path / "n1").glob(f"checkpoint-{group}-*")
    change(checkpoint, with_block, BLOCK_BYTES, b"")
    refused = dkv("restore", tmp_path / "n1", "--data-dir", tmp_path / "part", code=1)
    assert f"of group {group} are missing" in refused.stderr
    told = answer("recover", "--data-dir", tmp_path / "n1", "--yes", "--partial")
    assert len(told["missing_slots"]) == whole["groups"][group - 1]["slots"]
    assert told["groups"][group - 1]["slots"] == 0
    assert 0 < told["keys"] < whole["keys"]
    assert told["revision"] >= whole["origin_revision"] + REVISION_GAP
    assert answer("restore", tmp_path / "n1", "--data-dir", tmp_path / "again")["keys"] == told["keys"]

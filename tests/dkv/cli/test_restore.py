"""``dkv restore`` and ``dkv recover`` on files: bad input, full disks, and a kill at any moment."""

import errno
import os
from contextlib import closing

import pytest

from dkv.backup import copies
from dkv.backup.recover import Sign, objection
from dkv.backup.restore import FIRST_REVISION_MAX, REVISION_GAP, first_revision
from dkv.backup.survivors import survivors_in
from dkv.cluster import identity as identities
from dkv.errors import StartupError
from dkv.kv import features, locks
from dkv.kv.commands import Batch, Command, Op, encode_batch
from dkv.kv.state_machine import KeyValue
from dkv.raft.contracts import Entry
from dkv.raft.storage.storage import Storage
from tests.dkv.cli.directory_states import after_kills, contents
from tests.system.commands import answer, dkv
from tests.system.kept_backup import NEWEST


def look(directory):
    """The cluster, how many keys it has, and the key that only the log's uncommitted end holds."""
    with survivors_in([directory], lambda *told: None) as found:
        assert found.home.digest() == found.home.recompute_digest()
        return found.nodes[0].identity.cluster, found.keys, found.home.get("last")


@pytest.fixture
def survivor(tmp_path):
    revision = answer("restore", NEWEST, "--data-dir", tmp_path / "n1")["revision"]
    with closing(Storage(tmp_path / "n1")) as storage:
        log = storage.group(1)
        log.append(Entry(b"\0" + encode_batch(Batch(0, [Command(Op.SET, "last", "1")])), revision + 1, log.state.term))
        storage.commit()
    return tmp_path / "n1"


@pytest.mark.slow
def test_a_killed_recovery_leaves_the_old_or_new_cluster_intact_and_can_be_repeated(survivor):
    old, clusters = look(survivor), set()
    assert old[2].value == "1"
    for copy in after_kills(survivor, "recover", "--yes"):
        found = look(copy)
        clusters.add(found[0])
        dkv("recover", "--data-dir", copy, "--yes")
        again = look(copy)
        assert found[1:] == again[1:] == old[1:]
        assert identities.replaces(again[0], old[0])
        assert look(copy / f"before-recovery-{identities.own_part(old[0])}") == old
    assert clusters == {old[0], look(survivor)[0]}


@pytest.mark.slow
def test_a_killed_restore_never_leaves_a_directory_that_starts_with_partial_data(tmp_path):
    outcomes = set()
    for copy in after_kills(tmp_path / "n1", "restore", NEWEST):
        try:
            outcomes.add(look(copy))
        except StartupError as error:
            outcomes.add("refuses" if "missing or damaged" in str(error) else tuple(copy.glob("checkpoint-*")))
    assert outcomes == {(), "refuses", look(tmp_path / "n1")}


def test_recover_warns_about_data_loss_and_changes_nothing_unless_confirmed(survivor):
    before = contents(survivor)
    told = dkv("recover", "--data-dir", survivor, "--dry-run").stdout
    assert "are lost" in told
    assert "never have been committed" in told
    refused = dkv("recover", "--data-dir", survivor, code=1)
    assert (refused.stdout, "--yes" in refused.stderr) == (told, True)
    assert contents(survivor) == before


@pytest.mark.parametrize("mode", [0o000, 0o100, 0o400])
def test_a_data_directory_without_permission_is_not_called_empty(survivor, mode):
    survivor.chmod(mode)
    try:
        if os.access(survivor, os.R_OK | os.X_OK):
            pytest.skip("this user may read every directory")
        with pytest.raises(StartupError, match="this user may not read"):
            look(survivor)
    finally:
        survivor.chmod(0o700)


def test_recover_refuses_a_missing_or_damaged_data_directory_and_changes_nothing(survivor, tmp_path):
    assert "not a data directory" in dkv("recover", "--data-dir", tmp_path / "absent", "--yes", code=1).stderr
    assert not (tmp_path / "absent").exists()
    for path in (*survivor.glob("checkpoint-*"), survivor / "log.db"):
        data = path.read_bytes()
        path.write_bytes(data[:1000] + bytes(len(data) - 1100) + data[-100:])
        before = contents(survivor)
        assert "was not recovered" in dkv("recover", "--data-dir", survivor, "--yes", code=1).stderr
        assert contents(survivor) == before


@pytest.mark.parametrize("place", [0, 9, 30, 500, -100, -1])
@pytest.mark.parametrize("file", sorted(NEWEST.parent.glob("*.backup")), ids=lambda path: path.name)
def test_restoring_a_truncated_or_corrupt_backup_fails_and_leaves_no_files(file, place, tmp_path):
    data = bytearray(file.read_bytes())
    data[place] ^= 1
    for bad in (data, data[:place]):
        (tmp_path / "bad").write_bytes(bad)
        dkv("backup", "--check", tmp_path / "bad", code=1)
        assert "Nothing was kept" in dkv("restore", tmp_path / "bad", "--data-dir", tmp_path / "a/b", code=1).stderr
        assert os.listdir(tmp_path) == ["bad"]


def test_restore_and_recover_on_a_full_disk_fail_and_leave_no_new_files(survivor, tmp_path, monkeypatch):
    def full(fd, data):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    before = contents(tmp_path)
    monkeypatch.setattr("dkv.runtime.files.write_all", full)
    assert "no room" in dkv("restore", NEWEST, "--data-dir", tmp_path / "a/b", code=1).stderr
    assert "No space" in dkv("recover", "--data-dir", survivor, "--yes", code=1).stderr
    assert (os.listdir(tmp_path), contents(tmp_path)) == (["n1"], before)


def test_restore_accepts_a_fresh_volume_and_refuses_a_directory_with_data(survivor, tmp_path, monkeypatch):
    before = contents(survivor)
    assert "not empty" in dkv("restore", NEWEST, "--data-dir", survivor, code=1).stderr
    assert contents(survivor) == before
    (tmp_path / "volume" / "lost+found").mkdir(parents=True)
    told = answer("restore", NEWEST, "--data-dir", tmp_path / "volume", "--revision-above", 10**11)
    assert told["revision"] == 10**11
    dkv("restore", NEWEST, "--data-dir", tmp_path / "a", "--id", "n.1", code=2)
    monkeypatch.setattr(features, "LATEST", 1)
    assert "newer dkv" in dkv("restore", NEWEST, "--data-dir", tmp_path / "a", code=1).stderr


def test_revisions_after_a_restore_are_higher_than_those_in_the_backup_whatever_the_clock_says():
    revisions = [first_revision(7, age_ms, 0) for age_ms in (-86_400_000, 1000, 10**15)]
    assert 7 + REVISION_GAP == revisions[0] < revisions[1] < revisions[2]
    with pytest.raises(StartupError, match="too high"):
        first_revision(FIRST_REVISION_MAX, 0, 0)


def test_prefix_deletions_ttls_and_lock_tokens_keep_working_after_a_restore():
    machine = KeyValue()
    batches = (
        [Command(Op.SET, features.KEY, "2"), Command(Op.SET, "\0member/n1", "x")],
        [Command(Op.SET, "mortal", "x", ttl_ms=500), *(locks.lock(f"l{number}", "me", 500) for number in range(50))],
        [Command(Op.SET, f"gone/{number}", "x") for number in range(2000)],
        [Command(Op.DELETE_PREFIX, "gone/")],
    )
    for index, commands in enumerate(batches, 2):
        machine.apply(index, encode_batch(Batch(1000, commands)))
    assert copies.survey(machine.freeze()) == (1, 52, 2)
    copy = KeyValue.load(copies.copy(machine.freeze(), 100, ("\0member/",)))
    assert (list(copy.system), copy.count, copy.get("gone/1999")) == ([features.KEY], 1, None)
    assert copy.get("mortal").expires_ms - copy.clock_ms == 500
    for index in range(101, 110):
        copy.apply(index, encode_batch(Batch(2000, [Command(Op.SET, "gone/1999", "again")])))
    assert (copy.count, copy.locks.count, copy.next_expiry_ms()) == (1, 0, None)
    assert copy.digest() == copy.recompute_digest()


@pytest.mark.parametrize("first", ["0123456789abcdef", "01a2aa4dd14338ebbea7"])
def test_a_recovered_cluster_replaces_only_the_clusters_that_it_was_recovered_from(first):
    line = [first]
    for _ in range(identities.REPLACED_MAX):
        line.append(identities.recovering("n1", line[-1], 1).cluster)
    twin, copy = identities.recovering("n2", first, 1).cluster, identities.restoring("n1", line[1], 1).cluster
    of_copy = identities.recovering("n1", copy, 1).cluster
    everyone = [*line, twin, copy, of_copy, f"\x1b-after-{first[-8:]}"]
    wanted = {(new, old) for place, new in enumerate(line) for old in line[:place]} | {(twin, first), (of_copy, copy)}
    assert {(new, old) for new in everyone for old in everyone if identities.replaces(new, old)} == wanted


@pytest.mark.parametrize(
    ("voters", "signs", "said"),
    [
        ("abc", {"b": Sign.SILENT}, ""),
        ("a", {}, ""),
        ("a", {"a": Sign.SILENT}, ""),
        ("a", {"a": Sign.RUNS}, "the cluster"),
        ("a a", {"a": Sign.RUNS}, "the cluster"),
        ("abc ab", {"b": Sign.RUNS}, "the majority"),
        ("abcde cde", {"b": Sign.RUNS, "c": Sign.RUNS}, "some survivors"),
        ("abcde", {"b": Sign.RUNS}, ""),
        ("abc", {"d": Sign.RUNS}, ""),
        ("abc", {"b": Sign.RUNS}, "the majority"),
        ("bcd", {"b": Sign.RUNS, "c": Sign.RUNS}, "the majority"),
        ("abc", {"b": Sign.OTHER_CLUSTER}, "another cluster"),
    ],
)
def test_recover_objects_if_a_majority_or_another_cluster_is_still_running(voters, signs, said):
    assert objection("a", [tuple(group) for group in voters.split()], signs).split()[:2] == said.split()


@pytest.mark.parametrize("file", sorted(NEWEST.parent.glob("*.backup")), ids=lambda path: path.name)
def test_each_backup_format_can_be_restored_from_standard_input(file, tmp_path):
    data = file.read_bytes()
    dkv("restore", "-", tmp_path, "--data-dir", tmp_path / "piped", stdin=data, code=2)
    assert "cut short" in dkv("restore", "-", "--data-dir", tmp_path / "piped", stdin=data[:-1], code=1).stderr
    assert os.listdir(tmp_path) == []
    dkv("restore", "-", "--data-dir", tmp_path / "piped", stdin=data)
    dkv("restore", file, "--data-dir", tmp_path / "named")
    assert look(tmp_path / "piped")[1:] == look(tmp_path / "named")[1:]

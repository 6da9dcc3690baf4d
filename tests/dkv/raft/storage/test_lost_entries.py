"""Entries that a start cannot read cost nothing if a checkpoint covers them, or if their replica is closed."""

from contextlib import closing

import pytest

from dkv.cluster import damage
from dkv.cluster import identity as identities
from dkv.raft.contracts import GENESIS, CheckpointHeader, Damaged, Entry, GroupState, LoggedState
from dkv.raft.storage import recovery, segments
from dkv.raft.storage.log_files import RECORD_BYTES_MAX
from dkv.raft.storage.recovery import LOST_TERM, recovery_point
from dkv.raft.storage.segments import FIRST_FORMAT, FORMAT, Manifest
from dkv.raft.storage.storage import Storage
from tests.sim.corruption import with_bit_flipped

IDENTITY = identities.founding("n1", "n1.00000001", 1)
CLUSTER, VOTERS = IDENTITY.cluster, (IDENTITY.identity,)


def entry(index, term=1):
    return Entry(b"\0<entry %d>" % index, index, term)


def header(group, index, term=1):
    return CheckpointHeader(CLUSTER, group, entry(index - 1, term), entry(index, term), VOTERS)


@pytest.mark.parametrize(
    ("terms", "commit_index", "checkpoint", "first_index"),
    [
        ("1?111", 0, (12, 1), 11),
        ("1?111", 0, (14, 1), 13),
        ("11?11", 0, (12, 1), 11),
        ("11?21", 12, (12, 1), 11),
        ("????1", 13, (13, 1), 12),
        # An entry behind the checkpoint is lost.
        ("111?1", 14, (12, 1), None),
        ("1?1?1", 14, (12, 1), None),
        # The checkpoint may be a snapshot that was never installed.
        ("1?111", 0, (12, 2), None),
        ("11?22", 11, (12, 1), None),
        ("1?111", 14, (15, 1), None),
    ],
)
def test_lost_entries_are_tolerated_only_if_a_checkpoint_matching_the_log_covers_them(
    terms, commit_index, checkpoint, first_index
):
    """The log begins at index 10, and ``?`` is a lost entry."""
    entries = [entry(index, LOST_TERM if term == "?" else int(term)) for index, term in enumerate(terms, 10)]
    kept = recovery.without_lost(LoggedState(entries, 2, None, commit_index, ()), [header(1, *checkpoint)])
    assert (kept and kept.entries[0].index) == first_index
    if kept is not None:
        assert kept.entries[2:] == entries[checkpoint[0] - 9 :]
        assert recovery_point(kept, [header(1, *checkpoint)]).applied_index == checkpoint[0]


def test_a_flipped_bit_in_a_segment_loses_at_most_the_entry_containing_it():
    runs = [(1, [entry(index) for index in range(4)]), (2, [*GENESIS, Entry(bytes(300), 2, 1)])]
    manifest = Manifest(3, 7, 0, (0, 0), b"n1", {1: GroupState(1, None, 0, VOTERS, 0, 3)}, {})
    data, entries = segments.encode(manifest, runs, FORMAT), {(group, each) for group, run in runs for each in run}
    assert segments.decode(data).entries == runs
    assert segments.bears_salt(data[: segments.HEAD_BYTES], 7)
    losses = set()
    for at in range(len(data)):
        found = segments.decode_partly(with_bit_flipped(data, at, at % 8))
        whole = {(group, each) for group, run in found.entries for each in run}
        assert found.manifest == manifest
        assert whole <= entries
        assert len(entries - whole) <= 1
        losses |= entries - whole
    assert losses == entries
    assert segments.decode_partly(with_bit_flipped(segments.encode(manifest, runs, FIRST_FORMAT), 50, 0)) is None


def write(directory, file_format=FORMAT):
    """Two groups with the entries 2 to 9 and a checkpoint at 6, which lies within their second segment."""
    with closing(Storage(directory)) as storage:
        storage.write_identity(identities.encode(IDENTITY))
        storage.raise_format(file_format)
        for group in (1, 2):
            storage.found_group(group, VOTERS)
            for index in range(2, 10):
                padding = bytes(RECORD_BYTES_MAX if index in (4, 9) else 0)
                storage.group(group).append(Entry(entry(index).command + b"of %d" % group + padding, index, 1))
                if padding:
                    storage.commit()
            storage.checkpoints(CLUSTER, group).create(header(group, 6)).finish()
            storage.group(group).trim_to(1, VOTERS)
            storage.commit()


def flip(directory, group, index):
    pattern = entry(index).command + b"of %d" % group
    (path,) = (path for path in directory.glob("segment-*") if pattern in path.read_bytes())
    path.write_bytes(with_bit_flipped(data := path.read_bytes(), data.index(pattern) + 3, 0))


def start(directory):
    """Returns the indexes of group 2, and the count of repairs."""
    with closing(damage.open_storage(directory, None)) as storage:
        damage.check_replicas(storage, CLUSTER)
        storage.commit()
        return [each.index for each in storage.entries(2)], storage.repairs


@pytest.mark.parametrize(("file_format", "covered"), [(FORMAT, range(2, 7)), (FIRST_FORMAT, range(2, 5))])
@pytest.mark.parametrize("index", [2, 4, 5, 6, 7, 9])
def test_a_flipped_bit_in_an_entry_covered_by_a_checkpoint_loses_no_data(tmp_path, file_format, covered, index):
    """An older format has one checksum for a segment, so the checkpoint has to cover all of its entries."""
    write(tmp_path, file_format)
    flip(tmp_path, 2, index)
    if index in covered:
        assert start(tmp_path) == ([5, 6, 7, 8, 9], 1)
        assert start(tmp_path) == ([5, 6, 7, 8, 9], 0)
    else:
        with pytest.raises(Damaged, match="does not hold what was written"):
            start(tmp_path)


@pytest.mark.parametrize("what", ["checkpoint", "entry"])
def test_damage_to_a_closed_replica_is_reported_only_when_it_is_reopened(tmp_path, what):
    write(tmp_path)
    with closing(Storage(tmp_path)) as storage:
        storage.closed_replicas.add(2)
    if what == "checkpoint":
        (tmp_path / "checkpoint-2-6").unlink()
    else:
        flip(tmp_path, 2, 8)
    for _ in range(2):
        start(tmp_path)
    with closing(Storage(tmp_path)) as storage:
        assert len(storage.entries(1)) == 9
        storage.closed_replicas.discard(2)
    with pytest.raises(Damaged, match="in group 2"):
        start(tmp_path)

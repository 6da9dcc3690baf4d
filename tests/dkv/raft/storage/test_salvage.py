"""Tables for what ``dkv restore`` takes from logs with holes. A log is written as the terms of entries 2, 3, …, with
``_`` for an entry that is lost."""

import pytest

from dkv.raft.contracts import GENESIS, NO_OP, Change, CheckpointHeader, Entry, GroupState
from dkv.raft.storage import salvage, segments
from dkv.raft.storage.file_remains import replay
from dkv.raft.storage.journal import Record
from dkv.raft.storage.salvage import Copy, LogRemains
from dkv.raft.storage.segments import Manifest, Run, Segment


def entries_of(terms, first=2):
    return [Entry(b"\0", index, int(term)) for index, term in enumerate(terms, first) if term != "_"]


def copy(terms, commit=1, checkpoint=None, term=None):
    """``checkpoint``: its index and term."""
    entries = {entry.index: entry for entry in entries_of(terms)}
    term = term or max([1, *(entry.term for entry in entries.values())])
    log = LogRemains(GroupState(term, None, commit, ("a",), 0, len(terms) + 1), entries, True)
    if checkpoint is None:
        return Copy(log, [])
    last = Entry(b"\0", *checkpoint)
    return Copy(log, [CheckpointHeader("c", 1, last._replace(index=last.index - 1), last, ("a",))])


@pytest.mark.parametrize(
    ("copies", "base", "terms", "missing"),
    [
        ([copy("1122")], 1, "1122", []),
        ([copy("1122", 5, (3, 1))], 3, "22", []),
        ([copy("_122", 5, (3, 1))], 3, "22", []),  # The checkpoint covers the hole,
        ([copy("1_22", 3, (3, 1))], 3, "22", []),  # also at its own index, if the log had committed that,
        ([copy("1_11", 1, (3, 1))], 3, "11", []),  # or goes on in the same term.
        ([copy("1_22", 1, (3, 1))], 3, "", [4, 5]),  # Else the log may have had another entry there.
        ([copy("11_", 4, (4, 1), term=3)], 4, "", []),
        ([copy("11_11", 6)], 1, "11", [4, 5, 6]),  # Nothing behind a hole is applied.
        ([copy("11_11")], 1, "11", [4, 5, 6]),
        ([copy("111_")], 1, "111", [5]),
        ([copy("_111", 5)], 1, "", [2, 3, 4, 5]),
        ([copy("11", 1, (6, 2))], 6, "", []),  # A snapshot that was not installed yet is committed all the same,
        ([copy("1133", 1, (4, 2))], 4, "", []),  # and overrules a log that contradicts it.
        ([copy("111"), copy("12")], 1, "12", []),  # The newer log, as an election compares them.
        ([copy("1_111", 6), copy("111_1", 6)], 1, "11111", []),  # Committed entries fill each other's holes,
        ([copy("1_22", 5), copy("111", 2)], 1, "111", [5]),  # others do not.
        ([copy("__111", 6), copy("111", 4, (4, 1))], 4, "11", []),  # Another node's checkpoint will do.
        ([copy("1111", 1), copy("1_", 1, term=2)], 1, "1111", [3]),  # A shorter log may have been the newer one.
        ([copy("111_", 4), copy("1111", 1)], 1, "1111", []),
        ([copy("11_", 4, (4, 1), term=3), copy("1112")], 4, "2", []),
        ([copy("1111", 5, (3, 1)), copy("111", 4, (4, 1))], 3, "11", []),  # A whole newest copy is taken alone.
    ],
)
def test_salvage_chooses_the_newest_checkpoint_and_the_gapless_log_after_it(copies, base, terms, missing):
    for given in (copies, copies[::-1]):
        choice = salvage.choose(given)
        assert (choice.checkpoint.last if choice.checkpoint else GENESIS[-1]).index == base
        assert choice.entries == entries_of(terms, base + 1)
        assert (choice.last.index, list(choice.missing)) == (base + len(terms), missing)
        assert choice.checkpoint is None or choice.checkpoint in given[choice.checkpoint_from].checkpoints


@pytest.mark.parametrize(("commit", "first", "proven"), [(1, 0, 1), (1, 10, 11), (11, 10, 11), (12, 10, 12)])
def test_the_first_two_entries_of_a_log_count_as_committed_even_if_its_commit_index_is_older(commit, first, proven):
    assert LogRemains(GroupState(1, None, commit, ("a",), first, 20), {}, True).commit_index == proven


@pytest.mark.parametrize(
    ("voters", "proven", "wanted"),
    [("abc", "ab", True), ("abc", "a", False), ("abc", "ad", False), ("abcd", "ab", False), ("", "a", False)],
)
def test_only_a_majority_of_intact_logs_compensates_for_a_log_with_a_lost_end(voters, proven, wanted):
    assert salvage.is_outvoted(voters, proven) == wanted


@pytest.mark.parametrize(
    ("checkpoint", "terms", "missing"), [(None, "", [2, 3, 4, 5, 6]), ((5, 2), "2", []), ((6, 2), "", [])]
)
def test_a_log_without_metadata_is_used_only_after_an_intact_checkpoint(checkpoint, terms, missing):
    log, checkpoints = copy("11222", checkpoint=checkpoint)
    newest = next(iter(checkpoints), None)
    log = salvage.without_leftovers(salvage.unknown_log(log.entries), newest, has_checkpoint_file=True)
    choice = salvage.choose([Copy(log, checkpoints)])
    assert (choice.entries, list(choice.missing)) == (entries_of(terms, 6), missing)


@pytest.mark.parametrize(
    ("terms", "empty", "has_file", "kept"),
    [
        ("111", [], False, 3),
        ("1122", [4], False, 4),  # A new leader begins with an empty entry,
        ("1122", [], False, 2),  # so this term began in a snapshot, whose file was deleted.
        ("1_11", [], False, 1),
        ("_111", [], False, 0),
        ("111", [], True, 0),  # The file is damaged.
    ],
)
def test_a_log_without_metadata_or_checkpoints_is_used_from_its_beginning(terms, empty, has_file, kept):
    entries = [entry._replace(command=NO_OP) if entry.index in empty else entry for entry in entries_of(terms)]
    log = salvage.unknown_log({entry.index: entry for entry in (*GENESIS, *entries)})
    choice = salvage.choose([Copy(salvage.without_leftovers(log, None, has_checkpoint_file=has_file), [])])
    assert choice.entries == entries[:kept]
    assert choice.missing == range(2 + kept, 2 + len(terms))


def state(term, commit, last, first=0):
    return GroupState(term, None, commit, ("a",), first, last)


def segment(number, group_state, terms="", first=2, runs=()):
    entries = [(1, entries_of(terms, first))] if terms else []
    manifest = Manifest(number, 0, 0, (0, 0), b"", {1: group_state}, {1: [Run(*run, 0) for run in runs]})
    return Segment(5, manifest, entries)


def record(generation, serial, group_state, terms="", group=1):
    entries = entries_of(terms, group_state.last_index - len(terms) + 1)
    return Record(generation, serial, 0, segments.encode_changes([Change(group, group_state, entries)]), 2)


FIRST = segment(1, state(1, 2, 4), "111")


@pytest.mark.parametrize(
    ("steps", "terms", "is_proven"),
    [
        ([FIRST, record(1, 1, state(2, 2, 5), "2")], "1112", True),
        ([FIRST, record(1, 1, state(2, 2, 3), "2")], "12", True),  # A leader has cut the log.
        ([FIRST, record(1, 2, state(1, 2, 6), "1")], "111_1", True),  # No other leader came during the gap,
        ([FIRST, record(1, 2, state(2, 2, 6), "2")], "1___2", True),  # or one may have replaced what was not committed.
        ([FIRST, record(1, 2, state(1, 1, 2), "1", group=2)], "111", False),  # The lost record may be of this group.
        ([FIRST, record(1, 1, state(1, 4, 5), "1"), record(2, 1, state(1, 5, 6), "1")], "11111", True),
        ([FIRST, record(1, 1, state(2, 6, 6, first=5), "22")], "1__22", True),  # A snapshot replaces the log.
        ([FIRST, segment(2, state(2, 2, 5), "2", 5, [(1, 2, 4), (2, 5, 5)])], "1112", True),
        ([FIRST, segment(3, state(2, 2, 5), "2", 5, [(1, 2, 2), (2, 3, 4), (3, 5, 5)])], "1__2", True),
        ([FIRST, segment(2, state(2, 2, 4), runs=[(1, 2, 2), (2, 3, 4)])], "1__", True),
    ],
)
def test_an_entry_before_a_gap_is_salvaged_only_if_no_leader_can_have_replaced_it(steps, terms, is_proven):
    found = {step.manifest.number: step for step in steps if isinstance(step, Segment)}
    records = [step for step in steps if isinstance(step, Record)]
    log = replay(found, records, is_end_proven=True)[0][1]
    assert sorted(log.entries.values(), key=lambda entry: entry.index) == entries_of(terms)
    assert (log.state.last_index, log.is_end_proven) == (len(terms) + 1, is_proven)
    assert not replay(found, records, is_end_proven=False)[0][1].is_end_proven


@pytest.mark.parametrize(
    ("segments_found", "serials", "knows_groups"),
    [([], [], False), ([], [1], False), ([FIRST], [], True), ([FIRST], [1, 2], True), ([FIRST], [2], False)],
)
def test_all_groups_are_known_only_after_a_segment_that_no_gap_follows(segments_found, serials, knows_groups):
    found = {each.manifest.number: each for each in segments_found}
    records = [record(1, serial, state(1, 2, 4 + serial), "1") for serial in serials]
    assert replay(found, records, is_end_proven=True)[1] is knows_groups
    assert not replay(found, records, is_end_proven=False)[1]

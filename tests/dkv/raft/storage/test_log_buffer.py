"""Raft's own laws, as the log's buffer asserts them, and the folding of calls."""

import pytest

from dkv.raft.contracts import GENESIS, Entry
from dkv.raft.storage.log_buffer import COMMIT_INDEX_TURNS_MAX, ChangeKind, LogBuffer, genesis_state


def entry(index, term=1):
    return Entry(b"\x00%d" % index, index, term)


def buffer_with(last_index, commit_index=1):
    log = LogBuffer(1, genesis_state(["a"]), lambda: list(GENESIS))
    for index in range(2, last_index + 1):
        log.append(entry(index))
    log.set_commit_index(commit_index)
    log.written()
    return log


@pytest.mark.parametrize(
    ("broken", "call"),
    [
        ("does not follow", lambda log: log.append(entry(12))),
        ("does not follow", lambda log: log.append(entry(10))),
        ("committed up to 5", lambda log: log.truncate_from(5)),
        ("cannot cut at 12", lambda log: log.truncate_from(12)),
        ("two entries stay", lambda log: log.trim_to(10, ["a"])),
        ("take back what is committed", lambda log: log.reset([entry(3), entry(4)], ["a"])),
        ("are no base", lambda log: log.reset([entry(20), entry(22)], ["a"])),
        ("the term cannot fall", lambda log: log.set_hard_state(2, None)),
        ("a second vote in term 3", lambda log: log.set_hard_state(3, "b")),
        ("a second vote in term 3", lambda log: log.set_hard_state(3, None)),
        ("beyond the log's end", lambda log: log.set_commit_index(11)),
    ],
)
def test_violating_a_raft_invariant_in_the_log_buffer_fails_an_explanatory_assertion(broken, call):
    log = buffer_with(10, commit_index=5)
    log.set_hard_state(3, "a")
    with pytest.raises(AssertionError, match=broken):
        call(log)


def test_buffered_truncations_and_appends_merge_into_one_truncation_and_one_append():
    log = buffer_with(10)
    log.append(entry(11))
    log.truncate_from(9)
    for index in (9, 10, 11, 12):
        log.append(entry(index, term=2))
    log.truncate_from(11)
    log.truncate_from(12 - 1)
    log.append(entry(11, term=3))
    assert (log.change().kept_index, log.change().entries) == (8, [entry(9, 2), entry(10, 2), entry(11, 3)])
    assert log.state.last_index == 11


def test_repeated_truncations_merge_into_the_one_with_the_lowest_index():
    log = buffer_with(10)
    log.truncate_from(9)
    log.truncate_from(7)
    log.append(entry(7, term=2))
    log.truncate_from(6)
    assert (log.change().kept_index, log.change().entries) == (5, [])


def test_truncating_only_buffered_entries_changes_nothing_on_disk():
    log = buffer_with(10)
    log.append(entry(11))
    log.truncate_from(11)
    assert (log.change().kept_index, log.change().entries) == (10, [])


def test_setting_an_unchanged_term_and_vote_causes_no_write():
    log = buffer_with(10)
    log.set_hard_state(0, None)
    assert not log.end_turn()


def test_a_change_of_only_the_commit_index_is_written_to_disk_after_a_bounded_delay():
    log = buffer_with(10)
    log.set_commit_index(7)
    assert [log.end_turn() for _ in range(COMMIT_INDEX_TURNS_MAX)] == [False] * (COMMIT_INDEX_TURNS_MAX - 1) + [True]
    log.written()
    log.set_commit_index(6)
    assert log.state.commit_index == 7
    assert not any(log.end_turn() for _ in range(2 * COMMIT_INDEX_TURNS_MAX))


def test_loading_the_log_with_unwritten_changes_fails_an_assertion():
    log = buffer_with(10)
    log.append(entry(11))
    with pytest.raises(AssertionError, match="loaded once"):
        log.load()


@pytest.mark.parametrize(
    ("change_kinds", "calls"),
    [
        ([], []),
        ([], [lambda log: log.set_commit_index(10)]),
        ([ChangeKind.APPEND], [lambda log: log.append(entry(11))]),
        ([], [lambda log: log.append(entry(11)), lambda log: log.truncate_from(11)]),
        ([ChangeKind.VOTE], [lambda log: log.set_hard_state(3, None)]),
        ([ChangeKind.VOTE], [lambda log: log.set_hard_state(0, "a")]),
        ([ChangeKind.TRIM], [lambda log: log.trim_to(4, ["a"])]),
        ([ChangeKind.INSTALL], [lambda log: log.reset([entry(19), entry(20)], ["a"])]),
        (
            [ChangeKind.APPEND, ChangeKind.VOTE],
            [lambda log: log.set_hard_state(3, "a"), lambda log: log.append(entry(11))],
        ),
    ],
)
def test_the_log_buffer_lists_the_kinds_of_pending_changes_until_they_are_written(change_kinds, calls):
    log = buffer_with(10)
    for call in calls:
        call(log)
    assert log.change_kinds() == change_kinds
    log.written()
    assert log.change_kinds() == []

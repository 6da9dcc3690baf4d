"""The rules by which ``dkv restore`` reads a damaged directory, each with a mutant that switches it off."""

import tempfile
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

from dkv.backup import stopped_node, stored_log
from dkv.backup.survivors import Survivors
from dkv.cli import restore as commands
from dkv.raft.storage import database_wal, file_remains, salvage
from tests.dkv.cli import test_restore_damaged as directed
from tests.dkv.raft.storage import test_salvage as tables
from tests.sim.damage_mutants import Finder, Rule, _failures, _seeded, _table
from tests.sim.salvage import Trial
from tests.sim.sweep import _without_flushes
from tests.zoo.mutant import edit, put

WRONG = "AssertionError"
CHOICES = _table(tables.test_salvage_chooses_the_newest_checkpoint_and_the_gapless_log_after_it)
GAPS = _table(tables.test_an_entry_before_a_gap_is_salvaged_only_if_no_leader_can_have_replaced_it)
MAJORITIES = _table(tables.test_only_a_majority_of_intact_logs_compensates_for_a_log_with_a_lost_end)
TRIALS = _seeded("trials", lambda seed: Trial(seed).run())


def _directed(test: Callable[..., None], *arguments: object) -> Finder:
    def failures() -> Iterator[str]:
        with tempfile.TemporaryDirectory() as scratch, _without_flushes():
            yield from _failures([(test.__name__, partial(test, *arguments, Path(scratch)))])

    return Finder("test", failures)


HOLE = _directed(
    directed.test_a_partial_restore_stops_before_a_log_gap_and_starts_revisions_above_the_log,
    5,
    15,
    10,
    "entries 11 to 30 of group 1",
)
FOREIGN = _directed(directed.test_files_of_another_cluster_are_never_used)
SET_ASIDE = _directed(directed.test_a_set_aside_folder_is_read_but_a_healthy_directorys_state_is_preferred)
WAL = _directed(directed.test_commits_lost_from_the_sqlite_wal_are_reported_unless_a_crash_explains_them, -20, True)

# fmt: off
RULES = (
    Rule("only committed entries fill a hole", CHOICES, WRONG,
         (edit(salvage, "_committed_at", ("index <= log.commit_index and ", "")),)),
    Rule("a tail provably follows the checkpoint", CHOICES, WRONG,
         (edit(salvage, "_tail", ("tail if is_proven else []", "tail")),)),
    Rule("a log that contradicts the checkpoint is not applied", CHOICES, WRONG,
         (put(salvage, "_contradicts", lambda log, committed: False),)),
    Rule("a lost last entry may be of the node's term", CHOICES, WRONG,
         (edit(salvage, "_newest_possible", ("(state.term, state.last_index)", "(1, state.last_index)")),)),
    Rule("the indexes behind a hole are named", TRIALS, "LOST",
         (put(salvage, "_beyond", lambda *arguments: range(0)),)),
    Rule("half of the voters do not make up for a lost end", MAJORITIES, WRONG,
         (edit(salvage, "is_outvoted", ("> len", ">= len")),)),
    Rule("an entry that a leader may have replaced in a gap is dropped", GAPS, WRONG,
         (edit(file_remains._Log, "become", ("if self.is_behind", "if False")),)),
    Rule("an entry that a snapshot may have replaced is dropped", GAPS, WRONG,
         (edit(file_remains._Log, "become", ("min(before.last_index, state.first_index - 1)", "0")),)),
    Rule("a gap leaves the end in doubt of each group that is not seen again", TRIALS, "LOST",
         (put(file_remains._Replay, "gap", lambda self: None),)),
    Rule("the journal's end has to be proven", TRIALS, "LOST",
         (put(stored_log._LogFiles, "_why_end_is_unproven", lambda *arguments: ""),)),
    Rule("what is whole of a segment is used", TRIALS, "FALSE ALARM",
         (put(stored_log.segments, "decode_partly", stored_log.segments.decode),)),
    Rule("a segment of another log is not used", FOREIGN, WRONG,
         (edit(stored_log._LogFiles, "read", (" if each.manifest.salt == salt", "")),)),
    Rule("a checkpoint of another cluster is not used", TRIALS, "FOREIGN",
         (edit(stopped_node, "_read", ("header.cluster != identity.cluster", "False")),)),
    Rule("a log that members.json and a checkpoint contradict is not used",
         _directed(directed.test_restore_refuses_a_directory_whose_log_was_replaced_by_another_clusters,
                   3, "log.db*", directed.OTHER), WRONG,
         (put(stopped_node, "_require_own_log", lambda *arguments: None),)),
    Rule("a log that the marker contradicts is not used",
         _directed(directed.test_restore_refuses_a_directory_whose_log_was_replaced_by_another_clusters,
                   6, "[js]*", "several logs"), WRONG,
         (edit(stored_log._LogFiles, "_owner", ("owner.identity in members", "True")),)),
    Rule("records from before a recovery are not used",
         _directed(directed.test_log_records_from_before_a_recovery_are_never_used), WRONG,
         (edit(stored_log._LogFiles, "read", ("record.generation >= first", "True")),)),
    Rule("a log that is older than its checkpoint has lost its end",
         _directed(directed.test_a_log_that_ends_before_its_only_checkpoint_is_reported_as_missing_entries), WRONG,
         (put(stopped_node, "_is_older_copy", lambda *arguments: False),)),
    Rule("commits that SQLite drops are noticed", WAL, WRONG,
         (edit(database_wal, "merge", ("not any(ends_commit[:-1])", "True")),)),
    Rule("a verdict leaves the end in doubt", SET_ASIDE, WRONG,
         (edit(stopped_node, "_read", ("elif not verdict", "else")),)),
    Rule("the checkpoint of a node with a verdict comes last", SET_ASIDE, WRONG,
         (edit(Survivors, "_copies", ("all(node.verdict for node in nodes)", "True")),)),
    Rule("missing entries need --partial", HOLE, WRONG,
         (edit(commands, "_require_whole", (", *found.losses", ",")),)),
    Rule("revisions go on above every index that was seen", HOLE, WRONG,
         (put(Survivors, "_seen_beyond", lambda self, group: 0),)),
    Rule("with an unproven end the age counts from the oldest file",
         _directed(directed.test_if_the_log_end_is_unknown_the_revision_gap_uses_the_age_of_the_oldest_file), WRONG,
         (edit(stopped_node, "_read", ("written_s if is_proven else _oldest_s(source)", "written_s")),)),
)
# fmt: on

"""Is every rule against damage needed, and would its absence be seen? Each mutant switches one off.

``python -m tests.sim.damage_mutants`` prints a table: the rule, what finds its mutant, and with which words.
"""

import argparse
import logging
import random
import re
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from xxhash import xxh3_64_intdigest

from dkv.cluster import damage, readmission
from dkv.raft.contracts import Damaged, NodeId
from dkv.raft.guard import Guard
from dkv.raft.storage import directory_lock, journal, log_creation, log_files, recovery, segments
from dkv.raft.storage.checkpoint import FileCheckpoints
from dkv.raft.storage.directory_lock import DirectoryLock, GuardedFiles
from dkv.raft.storage.journal import Journal
from dkv.raft.storage.log_files import JOURNAL, LogFiles
from dkv.runtime.files import Files
from tests.dkv.cluster import test_readmission
from tests.dkv.raft.storage import test_journal_end, test_lost_entries, test_own_files
from tests.dkv.sharding import test_digests
from tests.sim import damage_stories, sweep
from tests.sim.crashes import Lives
from tests.sim.damages import Damages
from tests.sim.file_disk import FileDisk
from tests.sim.world import World
from tests.zoo.mutant import Mutant, Patch, edit, put, wrap

SEEDS = 500
"""At most. Each mutant is found within a quarter of them, which leaves room for changes of the worlds."""

LOST = "LOST"
FALSE_ALARM = "a crash was taken for damage"
CHANGED = "CHANGED"
OVERWRITTEN = "applied something else|a leader contradicts"


class Finder(NamedTuple):
    """``failures`` yields a sentence for each, lazily."""

    name: str
    failures: Callable[[], Iterator[str]]


class Rule(NamedTuple):
    """``words``: a pattern for the failure that shows what the rule is for. Others do not count."""

    name: str
    finder: Finder
    words: str
    patches: tuple[Patch, ...]

    def missed(self) -> str | None:
        """The first such failure while the rule is off."""
        with Mutant(self.name, "", self.patches).applied():
            return next((told for told in self.finder.failures() if re.search(self.words, told)), None)


def _failures(trials: Iterable[tuple[str, Callable[[], object]]]) -> Iterator[str]:
    for name, trial in trials:
        try:
            trial()
        except Exception as error:
            yield f"{name}: {type(error).__name__}: {error}"


def _sweep(file: str, way: str) -> Finder:
    def failures() -> Iterator[str]:
        with tempfile.TemporaryDirectory() as scratch:
            results = sweep.sweep(Path(scratch), moment="vote", file=file, way=way, flips=7)
            yield from (result.told for result in results if result.outcome == sweep.FAILED)

    return Finder("sweep", failures)


def _seeded(name: str, run: Callable[[int], object]) -> Finder:
    return Finder(name, lambda: _failures((f"seed {seed}", partial(run, seed)) for seed in range(SEEDS)))


def _story(story: Callable[[], object]) -> Finder:
    return Finder("story", lambda: _failures([(story.__name__, story)]))


def _table(test: Any) -> Finder:
    """The rows of a parametrized test."""
    (mark,) = test.pytestmark
    return Finder("table", lambda: _failures((f"row {n}", partial(test, *row)) for n, row in enumerate(mark.args[1])))


def _in_directory(test: Callable[..., object], *arguments: object) -> Finder:
    """A test that takes an empty directory first."""

    def trial() -> None:
        with tempfile.TemporaryDirectory() as scratch:
            try:
                test(Path(scratch), *arguments)
            except pytest.fail.Exception as error:
                raise AssertionError(error) from error

    return Finder("test", lambda: _failures([(test.__name__, trial)]))


DIGESTS = _table(test_digests.test_a_nodes_digest_is_contradicted_only_by_a_majority_that_agrees_on_another)
READMISSION = _table(
    test_readmission.test_a_damaged_node_rejoins_only_with_a_leader_and_a_majority_in_each_of_its_groups
)
CRASHES = _seeded("crashes", lambda seed: Lives(seed, damages=False).run())
INTRUSIONS = _seeded("crashes", lambda seed: Lives(seed, damages=True).run())
ENDS = _table(test_journal_end.test_the_journals_end_counts_as_intact_only_if_its_two_copies_prove_it)
COVERS = _table(test_lost_entries.test_lost_entries_are_tolerated_only_if_a_checkpoint_matching_the_log_covers_them)
WORLDS = _seeded("worlds", lambda seed: World(seed, "damage").run())


def _making_a_journal(prepare: Callable[[Path, Files], bool]) -> Callable[[Path, Files], bool]:
    def prepared(directory: Path, files: Files) -> bool:
        if JOURNAL not in files.names(directory):
            number = max(log_files._segment_numbers(directory, files))
            manifest = log_files._read_segment(files, directory, number).segment.manifest
            journal.create(files, directory / JOURNAL, manifest.salt, manifest.number, manifest.journal_bytes)
        return prepare(directory, files)

    return prepared


def _go_on_with_an_empty_log(self: Damages, me: NodeId, error: Damaged) -> None:
    self._world.disks[me] = FileDisk(self._world.founders, random.Random(0))
    self._world.start(me)


NO_DOUBT = put(journal, "doubt_about_end", lambda *arguments: "")
"""That rule also catches much of what two older ones do, so their mutants switch it off too."""

# fmt: off
RULES = (
    Rule("a record is written twice", _sweep(JOURNAL, "zeros"), LOST,
         (edit(Journal, "_write", ("self._file.write_at(self._half_bytes + offset, record)", "pass")),)),
    Rule("a record is flushed before the commit returns", WORLDS, LOST,
         (edit(Journal, "_write", ("self._file.sync()", "pass")),)),
    Rule("a record has a checksum", _sweep(JOURNAL, "flipped"), LOST,
         (put(journal, "xxh3_64_intdigest", lambda body, salt: 0),)),
    Rule("a record's checksum has the log's salt", _sweep(JOURNAL, "another node"), LOST,
         (put(journal, "xxh3_64_intdigest", lambda body, salt: xxh3_64_intdigest(body)),)),
    Rule("a gap in the serial numbers is damage", _sweep(JOURNAL, "both copies"), LOST,
         (edit(log_files, "_following", ("len(current) != current[-1].serial + 1", "False")),)),
    Rule("a journal of another size is damage", _sweep(JOURNAL, "cut"), LOST,
         (edit(LogFiles, "_replay", (" or len(data) != self._journal_bytes", "")),)),
    Rule("a missing journal is damage", _sweep(JOURNAL, "missing"), LOST,
         (wrap(log_creation, "prepare", _making_a_journal),)),
    Rule("records of a later generation show a missing segment", _sweep("segment", "missing"), LOST,
         (edit(log_files, "_following", ("records[-1].generation > manifest.number", "False")), NO_DOUBT)),
    Rule("a segment names the journal's last record", _sweep(JOURNAL, "earlier generation"), LOST,
         (edit(log_files, "_following", ("manifest.journaled", "(0, 0)")), NO_DOUBT)),
    Rule("the next generation spares the last record", CRASHES, FALSE_ALARM,
         (put(journal, "_first_offset", lambda last_at, last_end: 0),)),
    Rule("a record with one copy is made whole by the first commit", _sweep(JOURNAL, "zeros"), LOST,
         (edit(LogFiles, "_replay", ("not current or any(record.copies < 2 for record in current)", "not current")),)),
    Rule("garbage is deleted after the next generation began", _story(damage_stories.segment_lost_within_a_roll),
         "nothing depends on",
         (edit(LogFiles, "_begin_generation", ("if self._is_j", "self._delete_garbage()\n    if self._is_j")),)),
    Rule("a segment is flushed before it gets its name", CRASHES, FALSE_ALARM,
         (edit(LogFiles, "_write_segment", ("part.sync()", "pass")),)),
    Rule("no record follows a segment that may have its name", CRASHES, LOST,
         (edit(LogFiles, "_write_segment", ("self._must_roll = True", "pass")),)),
    Rule("a start flushes the records that it has read", CRASHES, f"{LOST}|{FALSE_ALARM}",
         (edit(LogFiles, "load", ("self._journal.sync()", "pass")),)),
    Rule("a segment has a checksum", _sweep("segment", "flipped"), LOST,
         (put(segments, "_digest", lambda *parts: bytes(16)),)),
    Rule("a trace of membership is no empty directory", _sweep("whole log", "missing"), "would found a cluster",
         (put(damage, "TRACES", ()),)),
    Rule("the checkpoints of all groups are read at the start", _sweep("checkpoint-2", "zeros"), "checkpoint",
         (edit(damage, "check_replicas", ("group != HOME", "False")),)),
    Rule("the end of a damaged journal has to be proven", _sweep(JOURNAL, "run of zeros"), LOST,
         (NO_DOUBT,)),
    Rule("an older record at the next place proves the end", ENDS, "AssertionError",
         (edit(journal, "doubt_about_end", ("_record_at(data, at, salt) is not None", "False")),)),
    Rule("unreadable blocks in both halves prove no end", ENDS, "AssertionError",
         (edit(journal, "doubt_about_end", ("for at in unreadable}) == 2", "for at in unreadable}) == 3")),)),
    Rule("a torn record proves no end of a damaged journal", ENDS, "AssertionError",
         (edit(journal, "doubt_about_end", ("if is_damaged and", "if False and")),)),
    Rule("the last record gets its second copy before the next is written", CRASHES, FALSE_ALARM,
         (put(Journal, "complete_last", lambda self: None),)),
    Rule("an unreadable block costs one copy",
         _in_directory(test_journal_end.test_an_unreadable_journal_block_is_repaired_from_the_second_copy, 0),
         "Damaged",
         (edit(log_files, "read_blocks", ("block or bytes(sizes[at])", "bytes(sizes[at])")),)),
    Rule("an entry of a damaged segment has a checksum", _sweep("segment", "flipped"), LOST,
         (edit(segments, "decode_partly", ("xxh3_64_intdigest(command) != place.checksum", "False")),)),
    Rule("a checkpoint has to cover every lost entry", COVERS, "Error",
         (edit(recovery, "without_lost", ("lost_index <= last.index", "entries[0].index <= last.index")),)),
    Rule("a checkpoint that covers lost entries has to lie in the log", COVERS, "AssertionError",
         (edit(recovery, "without_lost", ("terms[:1] == [last.term]", "True")),)),
    Rule("the files of a closed replica stop no start",
         _in_directory(test_lost_entries.test_damage_to_a_closed_replica_is_reported_only_when_it_is_reopened,
                       "checkpoint"),
         "Damaged", (edit(damage, "check_replicas", (" and group not in storage.closed_replicas", "")),)),
    Rule("a commit looks whose journal it writes to", INTRUSIONS, CHANGED,
         (put(Journal, "is_unchanged", lambda self: True),)),
    Rule("a roll replaces no segment of another log", INTRUSIONS, CHANGED,
         (edit(LogFiles, "_write_segment", ('self._check_own(f"{SEGMENT}{number}")', "pass")),)),
    Rule("a segment of another log is no garbage", INTRUSIONS, CHANGED,
         (edit(LogFiles, "_delete_garbage", ("self._check_own(path.name)", "pass")),)),
    Rule("a checkpoint of another cluster is not loaded", _sweep("checkpoint", "foreign"), "another state",
         (edit(FileCheckpoints, "open", ("file.header.cluster != self._cluster", "False")),)),
    Rule("a checkpoint of another cluster is not deleted", WORLDS, CHANGED,
         (put(FileCheckpoints, "_is_foreign", lambda self, index: False),)),
    Rule("a node stops when its directory is swapped",
         _in_directory(test_own_files.test_a_write_after_the_data_directory_was_swapped_fails_and_changes_nothing_there,
                       "renamed", "checkpoint"), "NOT RAISE",
         (put(DirectoryLock, "check", lambda self: None),)),
    Rule("files are reached through the directory that was locked",
         _in_directory(test_own_files.test_a_directory_swapped_in_just_after_the_check_is_not_modified),
         "AssertionError",
         (put(DirectoryLock, "guard", lambda self, files: GuardedFiles(files, self, self.directory)),)),
    Rule("the directory itself is locked",
         _in_directory(test_own_files.test_deleting_the_lock_file_does_not_let_a_second_process_open_the_directory),
         "NOT RAISE",
         (put(directory_lock, "_lock_directory", lambda fd: None),)),
    Rule("a damaged node does not go on under its identity", WORLDS, OVERWRITTEN,
         (put(Damages, "found", _go_on_with_an_empty_log),)),
    Rule("the leader remembers what a follower has acknowledged", _story(damage_stories.put_back), OVERWRITTEN,
         (put(Guard, "check_memory", lambda *arguments: None),)),
    Rule("the leader's memory covers the follower's term", _story(damage_stories.put_back_to_a_longer_log), OVERWRITTEN,
         (edit(Guard, "check_memory", ("term < message.term", "False")),)),
    Rule("only a majority's digest contradicts a node", DIGESTS, "AssertionError",
         (edit(test_digests, "compare", ("2 * count > len(voters)", "2 * count >= len(voters)")),)),
    Rule("only a replica that has moved away may stay damaged",
         _table(test_readmission.test_a_node_keeps_its_identity_if_only_a_replica_that_moved_away_is_damaged),
         "AssertionError",
         (edit(test_readmission, "judge", (" and former.name not in group.hosts", "")),)),
    Rule("readmission needs a majority", READMISSION, "AssertionError",
         (edit(readmission, "_has_majority", ("> len(voters)", ">= len(voters)")),)),
    Rule("readmission needs it in every group", READMISSION, "AssertionError",
         (edit(readmission, "_survives_without", ("_has_majority(before, healthy)", "True")),)),
)
# fmt: on


def main() -> int:
    """Exit code 1 if a mutant survives."""
    parser = argparse.ArgumentParser(prog="python -m tests.sim.damage_mutants", description=__doc__)
    parser.add_argument("--only", default="", help="part of a rule's name")
    arguments = parser.parse_args()
    logging.disable(logging.CRITICAL)
    survived = 0
    for rule in [each for each in RULES if arguments.only in each.name]:
        began, told = time.process_time(), rule.missed()
        survived += told is None
        seconds = time.process_time() - began
        print(f"{rule.name:66} {rule.finder.name:8} {seconds:4.1f} s  {told or 'SURVIVED':.120}", flush=True)
    return 1 if survived else 0


if __name__ == "__main__":
    sys.exit(main())

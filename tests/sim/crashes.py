"""A crash is no damage: one log over files in memory, through lives that end anywhere, beside a dumb twin.

``python -m tests.sim.crashes --seeds 2000`` tries many. A start must give the last commit that returned, or one that
was begun after it. It may raise ``Damaged`` only if a file was damaged since that commit. Files of another log that
get into the directory stay as they are.
"""

import argparse
import logging
import random
import sys
import time
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple

from dkv.errors import ForeignFiles, StartupError
from dkv.raft.configuration import fold
from dkv.raft.contracts import GENESIS, Damaged, DiskFull, Entry, GroupId, NodeId
from dkv.raft.storage.journal import BLOCK_BYTES
from dkv.raft.storage.log_database import DATABASE
from dkv.raft.storage.log_files import JOURNAL, RECORD_BYTES_MAX, SEGMENT
from dkv.raft.storage.segments import FIRST_FORMAT, FORMAT
from dkv.raft.storage.storage import Storage
from tests.sim import conversion, corruption
from tests.sim.files import Crash, MemoryFiles, new_directory, storage_on
from tests.sim.truth import Violation

LIVES = 30
TURNS_MAX = 12
GROUPS_MAX = 3
VOTERS = ("a.00000001", "b.00000002", "c.00000003")
JOURNAL_BLOCKS = (4, 8, 16, 64)
COMMAND_BYTES = {10: 60, 600: 20, 5_000: 15, 70_000: 2, RECORD_BYTES_MAX: 0.5}
"""Size → weight: within a sector, within a block, several blocks, a segment that is not merged, beyond a record."""


class GroupTwin(NamedTuple):
    entries: tuple[Entry, ...]
    term: int
    vote: NodeId | None
    base_voters: tuple[NodeId, ...]


class Twin(NamedTuple):
    """All that a log must keep. The commit index is only a lower bound, and is left out."""

    identity: bytes | None
    groups: dict[GroupId, GroupTwin]


def twin_of(storage: Storage) -> Twin:
    """As of a start."""
    states = {group: storage.group(group).state for group in storage.groups}
    groups = {
        group: GroupTwin(tuple(storage.entries(group)), state.term, state.vote, state.base_voters)
        for group, state in states.items()
    }
    return Twin(storage.identity, groups)


def trimmed_like(expected: Twin, found: Twin) -> Twin:
    """``expected``, with each log beginning where that of ``found`` does: a start may drop what a checkpoint covers."""
    groups = dict(expected.groups)
    for group in groups.keys() & found.groups.keys():
        log, first = groups[group], found.groups[group].entries[0]
        if first.index > log.entries[0].index:
            kept = log.entries[first.index - log.entries[0].index :]
            voters = fold(log.base_voters, log.entries[: len(log.entries) - len(kept) + 2])
            groups[group] = log._replace(entries=kept, base_voters=voters)
    return Twin(expected.identity, groups)


def outline(twin: Twin) -> str:
    """For people."""
    logs = [
        f"group {group}: {log.entries[0].index}..{log.entries[-1].index}, term {log.term}, vote {log.vote}"
        for group, log in twin.groups.items()
    ]
    return f"({'; '.join(logs)})"


class Lives:
    """One seed's. With ``damages``, files go bad between lives and within them, one at a time."""

    def __init__(self, seed: int, *, damages: bool) -> None:
        self._rng, self._damages = random.Random(seed), damages
        self._full_chance = self._rng.choice((0.0, 0.0, 0.03, 0.15))
        self.counts: Counter[str] = Counter()
        self._storage: Storage
        self._begin()

    def _begin(self) -> None:
        self._files = self._new_directory()
        self._files.is_full = self._is_full
        self._twin = Twin(b"0", {})
        """With what is buffered."""
        self._allowed = [Twin(b"0", {})]
        """The last commit that returned, and those that were begun since."""
        self._damage = ""

    def _new_directory(self) -> MemoryFiles:
        rng = self._rng
        journal_bytes = rng.choice(JOURNAL_BLOCKS) * BLOCK_BYTES
        files = new_directory(b"0", rng.getrandbits(64), journal_bytes, rng.choice((FIRST_FORMAT, FORMAT)))
        storage_on(files)
        return files

    def run(self) -> Counter[str]:
        """Raises ``Violation``."""
        rng = self._rng
        for _ in range(LIVES):
            self._files.crash_after(rng.randrange(rng.choice((4, 12, 60))))
            try:
                self._live()
            except Crash:
                self.counts["crashes within an operation"] += 1
            self._files.crash_after(None)
            if rng.random() < 0.7:
                self._files.lose_power(rng)
                self.counts["power losses"] += 1
                if self._damages and not self._damage and rng.random() < 0.5:
                    self._corrupt()
        return self.counts

    def _live(self) -> None:
        try:
            self._storage = storage_on(self._files)
        except Damaged as error:
            if not self._damage:
                raise Violation(f"a crash was taken for damage: {error.what}") from error
            self.counts["damages found"] += 1
            self._begin()
            return
        except StartupError as error:
            if not isinstance(error.__cause__, DiskFull):
                raise
            return
        self._twin = twin_of(self._storage)
        if self._twin not in self._allowed:
            after = self._damage or "a crash"
            raise Violation(f"LOST after {after}: the log is {outline(self._twin)}, not {outline(self._allowed[0])}")
        self.counts["starts with a commit that had not returned"] += self._twin != self._allowed[0]
        for _ in range(self._rng.randrange(TURNS_MAX)):
            if not self._turn():
                return

    def _is_full(self) -> bool:
        is_full = self._rng.random() < self._full_chance
        self.counts["full disks"] += is_full
        return is_full

    def _corrupt(self) -> None:
        # A full disk leaves the marker unmended, so its damage could meet another.
        self._damage = " in ".join(corruption.corrupt(self._files, self._rng, spared=[DATABASE]))

    # ---- files of another log

    def _intrude(self) -> None:
        """The running log's directory is swapped, or a file of another log is copied into it. The log goes on until it
        stops by itself, and then a start is tried. At last the intrusion is undone."""
        rng, files, other = self._rng, self._files, self._new_directory()
        files.crash_after(None)
        files.is_full, own = lambda: False, files.contents()
        if is_swapped := rng.random() < 0.3:
            files.swap(other)
            foreign = files.contents()
        else:
            newest = max(int(name.removeprefix(SEGMENT)) for name in own if name[len(SEGMENT) :].isdigit())
            name = rng.choice((JOURNAL, f"{SEGMENT}{rng.randint(max(1, newest - 1), newest + 1)}"))
            foreign = {name: other.contents()[JOURNAL if name == JOURNAL else f"{SEGMENT}1"]}
            files.damage(name, foreign[name])
        self.counts["swapped directories" if is_swapped else "foreign files"] += 1
        with suppress(ForeignFiles):
            for _ in range(TURNS_MAX):
                self._change()
                self._write(self._storage.commit)
                for file in self._storage.written() if rng.random() < 0.2 else ():
                    self._storage.scrub(file)
        if not is_swapped:
            with suppress(StartupError):
                storage_on(files).commit()
        found = files.contents()
        if (found if is_swapped else {name: found.get(name) for name in foreign}) != foreign:
            raise Violation(f"a file of another log is CHANGED: one of {', '.join(foreign)}")
        if is_swapped:
            files.swap(other)
            files.is_full = self._is_full
        else:
            self._begin()

    # ---- a turn

    def _turn(self) -> bool:
        """False: the life cannot go on."""
        rng, twin = self._rng, self._twin
        self._change()
        self._storage.be_sparing(rng.random() < 0.1)
        if not self._write(self._storage.commit):
            return True
        self.counts["harmless damages"] += bool(self._damage)
        self._damage = ""
        if self._damages and rng.random() < 0.05:
            self._scrub()
        if self._damages and twin.groups and rng.random() < 0.02:
            self._intrude()
            return False
        if len(twin.groups) < GROUPS_MAX and rng.random() < 0.5:
            group = len(twin.groups) + 1
            twin.groups[group] = GroupTwin(GENESIS, 0, None, VOTERS)
            return self._write(lambda: self._storage.found_group(group, VOTERS))
        if rng.random() < 0.03:
            self._twin = Twin(identity := rng.randbytes(4), twin.groups)
            return self._write(lambda: self._storage.write_identity(identity))
        return True

    def _change(self) -> None:
        rng, groups = self._rng, self._twin.groups
        changes = (self._append, self._vote, self._cut, self._trim, self._reset)
        for group in groups:
            for _ in range(rng.choice((0, 0, 1, 1, 3))):
                (change,) = rng.choices(changes, (12, 3, 2, 2, 1))
                groups[group] = change(group, groups[group])

    def _write(self, write: Callable[[], object]) -> bool:
        """Whether there was room."""
        self._allowed.append(Twin(self._twin.identity, dict(self._twin.groups)))
        with suppress(DiskFull):
            write()
            del self._allowed[:-1]
            self.counts["commits"] += 1
            return True
        return False

    def _scrub(self) -> None:
        """A file goes bad under the running node. One commit after the scrub, all is as if it had not."""
        self._corrupt()
        repairs, full_chance, self._full_chance = self._storage.repairs, self._full_chance, 0.0
        try:
            for file in self._storage.written():
                self._storage.scrub(file)
            self._storage.commit()
        finally:
            self._full_chance = full_chance
        self._damage = ""
        self.counts["repairs"] += self._storage.repairs - repairs

    def _append(self, group: GroupId, log: GroupTwin) -> GroupTwin:
        entry = self._entry(log.entries[-1].index + 1, log.term)
        self._storage.group(group).append(entry)
        return log._replace(entries=(*log.entries, entry))

    def _entry(self, index: int, term: int) -> Entry:
        (size_bytes,) = self._rng.choices(list(COMMAND_BYTES), list(COMMAND_BYTES.values()))
        return Entry(self._rng.randbytes(10) * (size_bytes // 10 + 1), index, term)

    def _vote(self, group: GroupId, log: GroupTwin) -> GroupTwin:
        term, vote = log.term + 1, self._rng.choice((None, *VOTERS))
        self._storage.group(group).set_hard_state(term, vote)
        return log._replace(term=term, vote=vote)

    def _cut(self, group: GroupId, log: GroupTwin) -> GroupTwin:
        buffer = self._storage.group(group)
        index = self._rng.randint(max(buffer.state.commit_index, log.entries[1].index), log.entries[-1].index) + 1
        buffer.truncate_from(index)
        return log._replace(entries=tuple(entry for entry in log.entries if entry.index < index))

    def _trim(self, group: GroupId, log: GroupTwin) -> GroupTwin:
        at, voters = self._rng.randrange(len(log.entries) - 1), tuple(self._rng.sample(VOTERS, 2))
        self._storage.group(group).trim_to(log.entries[at].index, voters)
        return log._replace(entries=log.entries[at:], base_voters=voters)

    def _reset(self, group: GroupId, log: GroupTwin) -> GroupTwin:
        buffer = self._storage.group(group)
        last = self._rng.randint(max(buffer.state.commit_index, log.entries[1].index), log.entries[-1].index + 3)
        base = (self._entry(last - 1, log.term), self._entry(last, log.term))
        buffer.reset(base, VOTERS)
        return log._replace(entries=base, base_voters=VOTERS)


def run(seeds: range, *, damages: bool) -> Counter[str]:
    """What was exercised. Whatever it raises has the seed in a note."""
    total: Counter[str] = Counter()
    for seed in seeds:
        try:
            total += Lives(seed, damages=damages).run()
        except Exception as error:
            error.add_note(f"replay: python -m tests.sim.crashes --first {seed} --seeds 1")
            raise
    return total


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.sim.crashes", description=__doc__)
    parser.add_argument("--seeds", type=int, default=500)
    parser.add_argument("--first", type=int, default=0)
    arguments = parser.parse_args()
    logging.disable(logging.CRITICAL)
    for damages in (False, True):
        began = time.perf_counter()
        total = run(range(arguments.first, arguments.first + arguments.seeds), damages=damages)
        print(f"{'with' if damages else 'without'} damage, in {time.perf_counter() - began:.0f} s: {dict(total)}")
    print(f"conversions: {dict(conversion.run(range(arguments.first, arguments.first + arguments.seeds // 20 + 1)))}")
    return 0


if __name__ == "__main__":
    sys.exit(main())

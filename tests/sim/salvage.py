"""What ``dkv restore`` takes from a damaged directory, against the history that the directory's node really had.

``python -m tests.sim.salvage --seeds 2000`` tries many. A seed writes a log of any format through elections, cuts,
checkpoints and snapshots. It then damages files, adds another cluster's, or copies the directory as ``tar`` does while
the node goes on. The rules:

1. The result is a history that the node has had: each entry follows the one that it was written behind.
2. Unless the result is reported as lacking something, it has every entry.
3. Where the end of the log counts as proven, the missing indexes are named exactly.
4. Without damage, or with damage only in entries that a checkpoint covers, nothing is reported as lacking.
5. Reading changes no file.
"""

import argparse
import logging
import random
import sys
import tempfile
from collections import Counter
from contextlib import closing
from pathlib import Path
from typing import NamedTuple

from dkv.backup.stopped_node import Stopped, stopped_node
from dkv.cluster import identity as identities
from dkv.directory import MemberInfo, encode_hints
from dkv.errors import StartupError
from dkv.raft.contracts import GENESIS, CheckpointHeader, Entry, GroupId
from dkv.raft.storage import journal, salvage, segments
from dkv.raft.storage.checkpoint import FileCheckpoints
from dkv.raft.storage.journal import BLOCK_BYTES
from dkv.raft.storage.log_database import DATABASE, FORMAT_MAX
from dkv.raft.storage.log_files import JOURNAL, SEGMENT, create_log
from dkv.runtime.files import OS_FILES
from tests.sim import corruption
from tests.sim.images import Contents, contents_of
from tests.sim.old_log import storage_of
from tests.sim.sweep import _without_flushes
from tests.sim.truth import Violation

FORMATS = (FORMAT_MAX, segments.INDEXED_FORMAT - 1, segments.FORMAT, segments.FORMAT)
KINDS = ("none", "covered", "files", "files", "files", "records", "foreign", "tar", "tar")
TURNS_MAX = 40
TAG_BYTES = 16


class Moment(NamedTuple):
    """The files after a commit, and each group's whole history by then."""

    contents: Contents
    histories: dict[GroupId, list[Entry]]


class Writer:
    """A follower's directory. ``parents`` has, for each entry that was ever written, the entry before it."""

    def __init__(self, directory: Path, number: int, file_format: int, rng: random.Random) -> None:
        self._directory, self._rng, self._cluster = directory, rng, f"{number:020x}"
        members = [MemberInfo(f"n{n}.{number:08x}", f"n{n}", "127.0.0.1:1", "127.0.0.1:2") for n in (1, 2, 3)]
        self._voters = tuple(member.identity for member in members)
        me = identities.Identity(cluster=self._cluster, name="n1", identity=self._voters[0], founder=self._voters[0])
        directory.mkdir()
        (directory / "members.json").write_bytes(encode_hints(members))
        if file_format > FORMAT_MAX:
            size_bytes = rng.choice((16, 32, 64)) * BLOCK_BYTES
            create_log(
                directory / JOURNAL, OS_FILES, identities.encode(me), [], rng.getrandbits(64), size_bytes, file_format
            )
        self.storage = storage_of(file_format, directory)
        if file_format <= FORMAT_MAX:
            self.storage.write_identity(identities.encode(me))
        self.storage.be_sparing(file_format > FORMAT_MAX and rng.random() < 0.7)  # Small segments are then not merged.
        self.histories = {group: list(GENESIS) for group in range(1, rng.randint(1, 3) + 1)}
        self.parents: dict[Entry, Entry] = {}
        self.covered: dict[GroupId, int] = {}
        for group in self.histories:
            self.storage.found_group(group, self._voters)
            self.storage.group(group).set_hard_state(1, None)
        self.storage.commit()

    def close(self) -> None:
        self.storage.close()

    def moment(self) -> Moment:
        return Moment(contents_of(self._directory), {group: list(each) for group, each in self.histories.items()})

    def turn(self) -> None:
        rng = self._rng
        group = rng.choice(list(self.histories))
        steps = (self._append, self._commit, self._elect, self._cut, self._checkpoint, self._install)
        rng.choices(steps, (10, 4, 2, 3, 2, 0.5))[0](group)
        self.storage.commit()

    def _grow(self, group: GroupId) -> Entry:
        history, rng = self.histories[group], self._rng
        command = b"\0" + rng.randbytes(rng.choice((TAG_BYTES, 300, 3_000)))
        history.append(Entry(command, len(history), self.storage.group(group).state.term))
        self.parents[history[-1]] = history[-2]
        return history[-1]

    def _append(self, group: GroupId) -> None:
        for _ in range(self._rng.randint(1, 3)):
            self.storage.group(group).append(self._grow(group))

    def _commit(self, group: GroupId) -> None:
        log = self.storage.group(group)
        log.set_commit_index(self._rng.randint(log.state.commit_index, log.state.last_index))
        self._append(group)

    def _elect(self, group: GroupId) -> None:
        log = self.storage.group(group)
        log.set_hard_state(log.state.term + 1, None)

    def _cut(self, group: GroupId) -> None:
        log, history = self.storage.group(group), self.histories[group]
        if history[-1].term == log.state.term:
            self._elect(group)
        index = self._rng.randint(log.state.commit_index + 1, len(history))
        del history[index:]
        log.truncate_from(index)
        self._append(group)

    def _checkpoint(self, group: GroupId) -> None:
        log = self.storage.group(group)
        index = log.state.commit_index
        if index > self.covered.get(group, 1):
            self._write_checkpoint(group, index)
            log.trim_to(self._rng.randint(log.state.first_index, index - 1), self._voters)

    def _install(self, group: GroupId) -> None:
        self._elect(group)
        log, history = self.storage.group(group), self.histories[group]
        del history[log.state.commit_index + 1 :]
        for _ in range(self._rng.randint(2, 6)):
            self._grow(group)
        self._write_checkpoint(group, history[-1].index)
        log.reset(history[-2:], self._voters)

    def _write_checkpoint(self, group: GroupId, index: int) -> None:
        store = FileCheckpoints(self._directory, self._cluster, group)
        previous, last = self.histories[group][index - 1 : index + 1]
        writer = store.create(CheckpointHeader(self._cluster, group, previous, last, self._voters))
        writer.add(self._rng.randbytes(200))
        writer.finish()
        if self._rng.random() < 0.7:  # Else the node has not come to that yet.
            store.discard([header.last.index for header in store.headers() if header.last.index < index])
        self.covered[group] = index


class Trial:
    """One seed."""

    def __init__(self, seed: int) -> None:
        self._rng = rng = random.Random(seed)
        self._format = rng.choice(FORMATS)
        self.kind = rng.choice(KINDS if self._format > FORMAT_MAX else ("none", "covered", "files", "foreign"))
        self._is_harmless = self.kind == "none"

    def run(self) -> str:
        """The outcome. Raises ``Violation``."""
        with tempfile.TemporaryDirectory() as name, _without_flushes():
            scratch = Path(name)
            with closing(self._written(scratch / "ours", 0)) as writer:
                moment = writer.moment()
                copied = self._tar(writer, moment) if self.kind == "tar" else None
            contents = copied or self._damaged(contents_of(scratch / "ours"), writer, scratch)
            (scratch / "copy").mkdir()
            for file, data in contents.items():
                (scratch / "copy" / file).write_bytes(data)
            try:
                with stopped_node(scratch / "copy", lambda *told: None) as node:
                    outcomes = {self._judge(node, group, writer, moment) for group in moment.histories}
            except StartupError as error:
                if self.kind not in ("files", "foreign"):
                    raise Violation(f"refused without need: {error}") from error
                outcomes = {"refused"}
            if contents_of(scratch / "copy") != contents:
                raise Violation("reading has changed the directory")
        return min(outcomes)

    def _written(self, directory: Path, number: int) -> Writer:
        writer = Writer(directory, number, self._format, self._rng)
        for _ in range(self._rng.randint(5, TURNS_MAX)):
            writer.turn()
        return writer

    def _judge(self, node: Stopped, group: GroupId, writer: Writer, moment: Moment) -> str:
        is_proven, history = node.is_end_proven(group), moment.histories[group]
        choice = salvage.choose([node.copies.get(group) or salvage.Copy(salvage.unknown_log({}), [])])
        last = GENESIS[-1] if choice.checkpoint is None else choice.checkpoint.last
        if last not in (GENESIS[-1], *writer.parents):
            raise Violation(f"FOREIGN: group {group} begins with a checkpoint at {last.index} that it never had")
        for entry in choice.entries:
            if writer.parents.get(entry) != last:
                raise Violation(f"MIXED: entry {entry.index} of group {group} never followed the one before it")
            last = entry
        reached = last.index if not choice.missing else choice.missing[-1]
        if self.kind == "tar":  # The copy may be of any later moment, but has all that was committed before it began.
            wanted = history[-1].term, history[-1].index
            is_right = bool(choice.missing) or (last.term, last.index) >= wanted
        else:
            is_right = reached == history[-1].index and (bool(choice.missing) or last == history[-1])
            is_right = is_right and node.seen.get(group, 0) >= history[-1].index
        if is_proven and not is_right:
            raise Violation(f"LOST silently: group {group} had {history[-1].index} entries, and {reached} are told of")
        if self._is_harmless and (choice.missing or not is_proven):
            raise Violation(f"FALSE ALARM: group {group} has all that it needs, despite {node.damage}")
        return "end in doubt" if not is_proven else "entries missing" if choice.missing else "whole"

    # ---- the damages

    def _damaged(self, contents: Contents, writer: Writer, scratch: Path) -> Contents:
        if self.kind == "covered":
            self._flip_a_covered_entry(contents, writer)
        if self.kind == "records":
            self._lose_records(contents)
        if self.kind == "foreign":
            self._add_foreign_files(contents, scratch)
        if self.kind in ("files", "records", "foreign"):
            # Each file once: two damages can take both copies of the journal's last record, which looks like a crash.
            names = [name for name, data in contents.items() if data and (name != JOURNAL or self.kind != "records")]
            count = self._rng.randint(self.kind == "files", 3 if self.kind == "files" else 1)
            for name in self._rng.sample(names, min(count, len(names))):
                data = corruption.corrupted(contents.pop(name), self._rng.choice(corruption.WAYS), self._rng)
                contents |= {} if data is None else {name: data}
        return contents

    def _flip_a_covered_entry(self, contents: Contents, writer: Writer) -> None:
        """Before format 6 a segment is whole or lost."""
        self._is_harmless = self._format != segments.INDEXED_FORMAT - 1
        covered = [entry for group, index in writer.covered.items() for entry in writer.histories[group][2 : index + 1]]
        places = [
            (name, at)
            for name, data in contents.items()
            for entry in covered
            if name.startswith((SEGMENT, DATABASE)) and (at := data.find(entry.command[:TAG_BYTES])) >= 0
        ]
        if places:
            name, at = self._rng.choice(places)
            contents[name] = corruption.with_bit_flipped(contents[name], at + self._rng.randrange(TAG_BYTES), 0)

    def _lose_records(self, contents: Contents) -> None:
        """Both copies of some records before the last."""
        data = contents[JOURNAL]
        salt = segments.decode(next(each for name, each in contents.items() if name.startswith(SEGMENT))).manifest.salt
        for record in journal.scan(data, salt)[-6:-1]:
            for at in (record.offset, record.offset + len(data) // 2) if self._rng.random() < 0.4 else ():
                data = corruption.with_block(data, at, b"")
        contents[JOURNAL] = data

    def _add_foreign_files(self, contents: Contents, scratch: Path) -> None:
        """Beside the node's files, or in their place."""
        self._written(scratch / "theirs", 1).close()
        theirs = contents_of(scratch / "theirs")
        names = [name for name in theirs if name.startswith((SEGMENT, "checkpoint-"))]
        contents |= {name: theirs[name] for name in self._rng.sample(names, min(2, len(names)))}

    def _tar(self, writer: Writer, began: Moment) -> Contents:
        """The names are listed first. Each file that is still there is read later, the journal in pieces."""
        names, copied = list(began.contents), {}
        self._rng.shuffle(names)
        for name in names:
            pieces = []
            for piece in range(4 if name == JOURNAL else 1):
                for _ in range(self._rng.choice((0, 0, 1, 6))):
                    writer.turn()
                if (data := writer.moment().contents.get(name)) is not None:
                    pieces.append(data[piece * len(data) // 4 :][: len(data) // 4] if name == JOURNAL else data)
            copied |= {name: b"".join(pieces)} if pieces else {}
        return copied


def main() -> int:
    """Exit code 1 if a seed breaks a rule."""
    parser = argparse.ArgumentParser(prog="python -m tests.sim.salvage", description=__doc__)
    parser.add_argument("--seeds", type=int, default=500)
    logging.disable(logging.CRITICAL)
    counts: Counter[tuple[str, str]] = Counter()
    for seed in range(parser.parse_args().seeds):
        trial = Trial(seed)
        try:
            counts[trial.kind, trial.run()] += 1
        except Violation as violation:
            counts[trial.kind, "FAILED"] += 1
            print(f"seed {seed}, {trial.kind}: {violation}")
    for (kind, outcome), count in sorted(counts.items()):
        print(f"{kind:10}{outcome:18}{count:6}")
    return 1 if any(outcome == "FAILED" for _, outcome in counts) else 0


if __name__ == "__main__":
    sys.exit(main())

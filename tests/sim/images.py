"""Small data directories as the product writes them, each with what its node has acknowledged, for ``sweep``."""

import random
from contextlib import closing
from pathlib import Path
from typing import NamedTuple

from dkv.cluster import identity as identities
from dkv.directory import MemberInfo, encode_hints, recall_targets
from dkv.gossip.agent.memory import KEYRING, SNAPSHOT
from dkv.gossip.wire.encryption import Keyring, keyring_as_json
from dkv.node.listeners import Ports, save_ports
from dkv.raft.contracts import GENESIS, CheckpointHeader, Entry, GroupId, NodeId
from dkv.raft.storage.checkpoint import FileCheckpoints
from dkv.raft.storage.journal import BLOCK_BYTES
from dkv.raft.storage.log_files import JOURNAL, create_log
from dkv.raft.storage.segments import FORMAT
from dkv.raft.storage.storage import Storage
from dkv.runtime.files import OS_FILES
from dkv.slots import HOME
from tests.sim.crashes import GroupTwin, Twin

JOURNAL_BYTES = 16 * BLOCK_BYTES
GROUPS = (HOME, HOME + 1, HOME + 2)
MEMBERS = [MemberInfo(f"n{n}.0000000{n}", f"n{n}", f"127.0.0.1:700{n}", f"127.0.0.1:710{n}") for n in (1, 2, 3)]
VOTERS = tuple(member.identity for member in MEMBERS)

Contents = dict[str, bytes]


class Image(NamedTuple):
    """``commands``: all that each group ever logged, which stands for its state. ``earlier``: oldest first."""

    contents: Contents
    log: Twin
    commands: dict[GroupId, list[bytes]]
    earlier: list[Contents]


def contents_of(directory: Path) -> Contents:
    return {path.name: path.read_bytes() for path in sorted(directory.iterdir())}


def images(directory: Path, number: int) -> dict[str, Image]:
    """By their last commit. Nodes of another ``number`` have files of the same shape, but are of another cluster."""
    directory.mkdir()
    with closing(_Writer(directory, number)) as writer:
        home, second, third = GROUPS
        for group in GROUPS:
            writer.vote(group, VOTERS[0])
            writer.append(group, 40, 2_500, 2_500, 40)
        writer.checkpoint(third)  # Its log is not trimmed, so it can do without.
        writer.checkpoint(home, trims=True)
        writer.append(second, 40)
        writer.checkpoint(second, trims=True)
        writer.append(home, 40)
        writer.append(third, 40)
        writer.be_sparing()
        found = {}
        for _ in range(2):
            writer.append(home, 40)
            writer.append(second, 40)
            writer.append(home, 9_000)
            found["a roll"] = writer.append(second, 13_000)
        writer.append(home, 40)
        writer.append(second, 5_000)
        found["a long append"] = writer.append(home, 4_500)
        found["a vote"] = writer.vote(home, VOTERS[1])
    return found


class _Writer:
    def __init__(self, directory: Path, number: int) -> None:
        self._directory, self._rng, me = directory, random.Random(number), MEMBERS[number]
        self._cluster = f"{number:020x}"
        identity = identities.Identity(cluster=self._cluster, name=me.name, identity=me.identity, founder=VOTERS[0])
        self._identity = identities.encode(identity)
        create_log(directory / JOURNAL, OS_FILES, self._identity, [], self._rng.getrandbits(64), JOURNAL_BYTES, FORMAT)
        self._storage = Storage(directory)
        for group in GROUPS:
            self._storage.found_group(group, VOTERS)
        self._logs = dict.fromkeys(GROUPS, GroupTwin(GENESIS, 0, None, VOTERS))
        self._commands = {group: [entry.command for entry in GENESIS] for group in GROUPS}
        self._earlier: list[Contents] = []
        (directory / "members.json").write_bytes(encode_hints(MEMBERS))
        save_ports(directory / "ports.json", Ports(7001 + number, 7101 + number, 7201 + number))
        recall_targets(directory / "join.json", [f"127.0.0.1:{7203 - number}"], OS_FILES)
        (directory / SNAPSHOT).write_text(f"alive: n3 127.0.0.1:7203\nclock: {7 + number}\n")
        (directory / KEYRING).write_text(keyring_as_json(Keyring(self._rng.randbytes(32))))

    def close(self) -> None:
        self._storage.close()

    def be_sparing(self) -> None:
        """Small segments are not merged from now on, so that a small log has several."""
        self._storage.be_sparing(True)

    def vote(self, group: GroupId, candidate: NodeId) -> Image:
        log = self._logs[group] = self._logs[group]._replace(term=self._logs[group].term + 1, vote=candidate)
        self._storage.group(group).set_hard_state(log.term, candidate)
        return self._commit()

    def append(self, group: GroupId, *sizes_bytes: int) -> Image:
        for size_bytes in sizes_bytes:
            log = self._logs[group]
            entry = Entry(b"\0" + self._rng.randbytes(size_bytes), log.entries[-1].index + 1, log.term)
            self._storage.group(group).append(entry)
            self._logs[group] = log._replace(entries=(*log.entries, entry))
            self._commands[group].append(entry.command)
        return self._commit()

    def checkpoint(self, group: GroupId, *, trims: bool = False) -> Image:
        log = self._logs[group]
        header = CheckpointHeader(self._cluster, group, *log.entries[-2:], VOTERS)
        writer = FileCheckpoints(self._directory, self._cluster, group).create(header)
        for command in self._commands[group]:
            writer.add(command)
        writer.finish()
        if trims:
            self._storage.group(group).trim_to(header.previous.index, VOTERS)
            self._logs[group] = log._replace(entries=log.entries[-2:])
        return self._commit()

    def _commit(self) -> Image:
        self._storage.commit()
        commands = {group: list(each) for group, each in self._commands.items()}
        image = Image(contents_of(self._directory), Twin(self._identity, dict(self._logs)), commands, self._earlier)
        self._earlier = [*self._earlier, image.contents]
        return image

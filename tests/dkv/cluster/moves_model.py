"""An exhaustive model of a node that moves, which finds the histories in which a peer judges its directory wrongly.

n3 moves; its two peers keep their addresses. A step copies n3's directory, loses a ``moves.json``, or is a *run*: some
peers and one directory of n3 (or none) start at some address and version, do all that they can, and stop. A majority
acknowledges a write in each run. A run can be cut short: ``BRIEF`` ends before n3 has announced its move, and ``ROW``
ends when the peers have committed n3's address but n3 has received nothing. A history ends where a write is lost.

``Current`` asks ``dkv.cluster.moves`` for every decision. The other versions describe released code.
Not modelled: two processes of n3 at once, lost gossip, and uncommitted entries.
"""

from collections.abc import Iterator, Sequence
from functools import cache
from typing import NamedTuple

from dkv.cluster.discovery import Sighting
from dkv.cluster.moves import Moves
from dkv.cluster.precedence import Move
from dkv.directory import MemberInfo
from dkv.gossip.wire.internal_queries import Status
from dkv.kv.commands import Row
from dkv.raft.contracts import GroupState

ADDRESSES = "ABCD"
N3 = "n3.00000003"
PEER = MemberInfo("n1.00000001", "n1", "peer", "peer")
STEP = 100
"""The entries of one run. The log grows faster than a count of 0.17."""

WHOLE, BRIEF, ROW = "", "brief", "row"

KEPT_OUT = "the newest directory is kept out"
UNEXCUSED = "a copy is accepted without a known reason"
NEVER_SAW = "the peer never saw the newer directory"
NOT_ANNOUNCED = "the peer saw the move, but not its announcement"
LATEST_ADDRESS = "the copy has the node's latest address"
NO_MOVE = "the copy has missed no move"
LOST_FILE = "the peer has lost its file"
OLD_MOVE = "the node has moved under an older version"
OLD_PEER = "the peer runs an older version"
OLD_COPY = "the copy runs an older version"


class At(NamedTuple):
    """An address of n3 with a log index or a count: its row, or its entry in a ``moves.json``."""

    address: str
    number: int


NO_ENTRY = At("", 0)


class Said(NamedTuple):
    """What a process announces in gossip."""

    moves: int | None = None
    position: int | None = None


class Directory(NamedTuple):
    log: int
    row: At
    file: At
    is_newest: bool


class Saw(NamedTuple):
    """What a peer has witnessed of n3. No rule reads it. ``excuse`` says why the peer may have forgotten it."""

    log: int
    move: int
    address: str
    excuse: str = ""


class Peer(NamedTuple):
    log: int
    row: At
    file: At
    saw: Saw


class State(NamedTuple):
    directories: tuple[Directory, ...]
    peers: tuple[Peer, ...]
    log: int
    addresses_used: int


class Version16:
    """Knows nothing of moves."""

    name = "0.16"

    def boot(self, file: At, log: int, address: str) -> tuple[At, Said]:
        return file, Said()

    def refuses(self, file: At, address: str, said: Said) -> bool:
        return False

    def follow(self, file: At, row: At, said: Said | None) -> At:
        return file

    def settle(self, file: At, row: At, log: int, said: Said, records: tuple[At, ...]) -> tuple[At, Said]:
        return file, said


class Version17(Version16):
    """Counts its changes of address."""

    name = "0.17"

    def boot(self, file, log, address):
        if file == NO_ENTRY:
            return file, Said()
        count = file.number + (file.address != address)
        return At(address, count), Said(count)

    def refuses(self, file, address, said):
        return file != NO_ENTRY and address != file.address and said.moves is not None and said.moves <= file.number

    def follow(self, file, row, said):
        count = file.number
        if said is not None and said.moves is not None:
            count = said.moves
        elif said is not None and row.address != file.address:
            count = 0
        return At(row.address, count) if count else NO_ENTRY

    def settle(self, file, row, log, said, records):
        if file == NO_ENTRY:
            counts = [each.number + (each.address != row.address) for each in records if each != NO_ENTRY]
            file = At(row.address, max(counts, default=0))
        return file, Said(file.number)


def n3_at(address: str) -> MemberInfo:
    return MemberInfo(N3, "n3", address, address)


def moves_of(me: MemberInfo, file: At) -> Moves:
    return Moves(me, {} if file == NO_ENTRY else {N3: Move(file.address, file.address, file.number)})


def sighting(address: str, said: Said) -> Sighting:
    return Sighting(n3_at(address), "c1", Status.ALIVE, 0, moves=said.moves, position=said.position)


class Current(Version16):
    """The product's rule. A row's revision exceeds its log index by ``revision_offset``, as in a sharded cluster."""

    name = "current"

    def __init__(self, revision_offset: int = 0) -> None:
        self._revision_offset = revision_offset
        for method in ("boot", "refuses", "follow", "settle"):
            setattr(self, method, cache(getattr(self, method)))

    def boot(self, file, log, address):
        return file, Said(None, moves_of(n3_at(address), file).position(GroupState(1, None, log, (), 1, log)))

    def refuses(self, file, address, said):
        return moves_of(PEER, file).is_left_behind(sighting(address, said))

    def follow(self, file, row, said):
        moves = moves_of(PEER, file)
        moves.follow([PEER, n3_at(row.address)], [] if said is None else [sighting(row.address, said)])
        last = moves.last_of(N3)
        return NO_ENTRY if last is None else At(last.raft, last.count)

    def settle(self, file, row, log, said, records):
        stored = Row("", STEP) if row.number == STEP else Row("", row.number + self._revision_offset, created=STEP)
        index = moves_of(n3_at(row.address), file).accept_own(stored, log)
        return At(row.address, index), Said(index, max(index, said.position))


class Run(NamedTuple):
    """The peers ``up`` run ``theirs``. The directory number ``which``, if any, runs ``mine`` at ``address``."""

    up: tuple[int, ...]
    which: int | None
    address: str
    mine: Version16
    theirs: Version16
    cut: str

    def __str__(self) -> str:
        node = "" if self.which is None else f" and d{self.which} at {self.address} on {self.mine.name} {self.cut}"
        return f"peers {self.up} on {self.theirs.name}{node}".strip()


def excuse(peer: Peer, copy: Directory, run: Run) -> str:
    """Return why a peer that has seen a newer directory than ``copy`` is not expected to refuse it, or ""."""
    if not isinstance(run.theirs, Current):
        return OLD_PEER
    if not isinstance(run.mine, Current):
        return OLD_COPY
    if run.address in (peer.row.address, peer.saw.address):
        return LATEST_ADDRESS
    if peer.saw.move > copy.log:
        return peer.saw.excuse
    return NO_MOVE if peer.row.number <= copy.log else peer.saw.excuse or NOT_ANNOUNCED


class Running:
    """Carries out one run. ``finding`` says what was wrong in it, if anything."""

    def __init__(self, state: State, run: Run) -> None:
        self._before = state
        self._run = run
        self._directories = list(state.directories)
        self._peers = list(state.peers)
        self._log = state.log
        self._said: Said | None = None
        self.finding = ""

    def finish(self) -> State | None:
        """Return the state after the run, or None if the history ends here."""
        run = self._run
        if run.which is not None:
            directory = self._directories[run.which]
            file, self._said = run.mine.boot(directory.file, directory.log, run.address)
            self._directories[run.which] = directory._replace(file=file)
        if len(run.up) == 2:
            self._log += STEP
            self._commit(self._newest_row())
        if run.which is not None and run.up and not self._meet(self._directories[run.which]):
            return None
        used = max(self._before.addresses_used, ADDRESSES.index(run.address) + 1)
        return State(tuple(self._directories), tuple(sorted(self._peers)), self._log, used)

    def _newest_row(self, *others: At) -> At:
        return max((*(self._peers[each].row for each in self._run.up), *others), key=lambda row: row.number)

    def _commit(self, row: At) -> None:
        run = self._run
        for each in run.up:
            _, _, file, saw = self._peers[each]
            file = run.theirs.follow(file, row, self._said if run.address == row.address else None)
            if run.theirs.name != Version16.name:
                saw = Saw(saw.log, saw.move, row.address, saw.excuse)
            self._peers[each] = Peer(self._log, row, file, saw)

    def _meet(self, directory: Directory) -> bool:
        run = self._run
        peers = [self._peers[each] for each in run.up]
        if any(run.theirs.refuses(peer.file, run.address, self._said) for peer in peers):
            if directory.is_newest and isinstance(run.mine, Current):
                self.finding = KEPT_OUT
            return True
        loses_write = max(directory.log, *(peer.log for peer in peers)) < self._before.log
        if excuses := [excuse(peer, directory, run) for peer in peers if peer.saw.log > directory.log]:
            self.finding = min(excuses) or UNEXCUSED
        elif loses_write:
            self.finding = NEVER_SAW
        if loses_write or (run.cut == ROW and not directory.is_newest):
            return False
        self._admit(directory)
        return True

    def _admit(self, directory: Directory) -> None:
        run = self._run
        self._log += STEP * (len(run.up) == 1)
        row = self._newest_row(directory.row)
        if row.address != run.address:
            row = At(run.address, self._log)
        self._commit(row)
        file = directory.file
        if run.cut == WHOLE:
            records = tuple(self._peers[each].file for each in run.up)
            file, self._said = run.mine.settle(file, row, self._log, self._said, records)
            self._commit(row)
        self._directories = [each._replace(is_newest=False) for each in self._directories]
        if run.cut == ROW:
            self._directories[run.which] = directory
            return
        self._directories[run.which] = Directory(self._log, row, file, is_newest=True)
        for each in run.up:
            self._peers[each] = self._peers[each]._replace(saw=self._witnessed(self._peers[each].saw, row))

    def _witnessed(self, saw: Saw, row: At) -> Saw:
        run = self._run
        are_current = isinstance(run.mine, Current) and isinstance(run.theirs, Current)
        if are_current and run.cut == WHOLE:
            return Saw(self._log, row.number, run.address)
        has_moved = saw.move != row.number
        return Saw(self._log, saw.move, saw.address, OLD_MOVE if has_moved and not are_current else saw.excuse)


Versions = Sequence[tuple[Version16, Version16]]
"""The pairs of n3's version and its peers' version that a run may have."""


def mishaps(state: State) -> Iterator[tuple[str, State]]:
    directories = state.directories
    if len(directories) == 1:
        yield "d0 is copied to d1", state._replace(directories=directories * 2)
    for number, directory in enumerate(directories):
        after = (*directories[:number], directory._replace(file=NO_ENTRY), *directories[number + 1 :])
        yield f"d{number} loses its file", state._replace(directories=after)
    for peer, other in (state.peers, state.peers[::-1]):
        if peer.file != NO_ENTRY:
            forgetful = peer._replace(file=NO_ENTRY, saw=peer.saw._replace(excuse=LOST_FILE))
            yield "a peer loses its file", state._replace(peers=tuple(sorted((forgetful, other))))


def runs(state: State, versions: Versions, cuts: Sequence[str]) -> Iterator[Run]:
    for mine, theirs in versions:
        yield Run((0, 1), None, ADDRESSES[0], mine, theirs, WHOLE)
        for which in range(len(state.directories)):
            for address in ADDRESSES[: state.addresses_used + 1]:
                yield Run((), which, address, mine, theirs, WHOLE)
                for cut in cuts:
                    for up in ((0, 1),) if cut == ROW else ((0, 1), (0,), (1,)):
                        yield Run(up, which, address, mine, theirs, cut)


def explore(versions: Versions, steps: int, cuts: Sequence[str] = (WHOLE,)) -> dict[str, str]:
    """Try all histories of up to ``steps`` steps. Return each kind of finding with its shortest history."""
    first_row = At(ADDRESSES[0], STEP)
    peer = Peer(STEP, first_row, NO_ENTRY, Saw(STEP, STEP, ADDRESSES[0]))
    first = State((Directory(STEP, first_row, At(ADDRESSES[0], 0), is_newest=True),), (peer, peer), STEP, 1)
    histories: dict[State, tuple[object, ...]] = {first: ()}
    level = [first]
    found: dict[str, str] = {}
    for steps_left in reversed(range(steps)):
        following = []
        for state in level:
            successors: list[tuple[object, State | None]] = list(mishaps(state))
            for run in runs(state, versions, cuts if steps_left else (WHOLE,)):
                running = Running(state, run)
                successors.append((run, running.finish()))
                if running.finding and running.finding not in found:
                    found[running.finding] = "; ".join(map(str, (*histories[state], run)))
            for step, after in successors if steps_left else ():
                if after is not None and after not in histories:
                    histories[after] = (*histories[state], step)
                    following.append(after)
        level = following
    return found

"""The Raft log in memory, and the set of voters that results from its configuration entries.

Every change is passed to the ``GroupLog`` at once, and becomes durable with the node's next commit to disk. The log
always holds at least two entries, called its *base*. They are either ``contracts.GENESIS``, or the last two entries
that a checkpoint covers.

A configuration entry changes the voters as soon as it is in the log, even before it is committed (Raft §6, thesis
§4.1).
"""

from array import array
from bisect import bisect_left
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import accumulate
from typing import Final

from dkv.raft.configuration import is_change, voters_at
from dkv.raft.contracts import Entry, GroupLog, LoggedState, NodeId
from dkv.raft.messages import REGULAR
from dkv.runtime.tuples import new_tuple

ENTRY_OVERHEAD_BYTES: Final = 160
"""The memory of an entry besides its command's bytes: a tuple, a bytes object, an index and a place in the list."""


@dataclass(frozen=True, slots=True, order=True)
class LogPosition:
    """The term and index of a log's last entry, ordered as Raft §5.4.1 compares logs."""

    term: int
    index: int


def _offsets_of(entries: Sequence[Entry]) -> array[int]:
    return array("q", accumulate([len(entry.command) for entry in entries], initial=0))


class Log:
    """A replica's entries ``first_index .. last_index``, without gaps, with its term, vote and commit index."""

    def __init__(self, disk: GroupLog, state: LoggedState) -> None:
        """Build the in-memory log from ``state``, which must be the result of ``disk.load()``."""
        self._disk = disk
        self.entries: list[Entry] = list(state.entries)
        assert len(self.entries) >= 2, f"a log has at least its two base entries, this one has {len(self.entries)}"
        self.term = state.term
        self.vote = state.vote
        self.commit_index = state.commit_index
        self._base_voters = tuple(state.base_voters)
        self._offsets = _offsets_of(self.entries)
        """The running total of the entries' sizes: where each entry begins, and where the last one ends."""
        self.appended_bytes = 0
        """The size of all entries that this process has appended. Unlike ``size_bytes``, it never falls."""
        self.voters = self.voters_at(self.last_index)

    @property
    def size_bytes(self) -> int:
        return self._offsets[-1] - self._offsets[0]

    @property
    def memory_bytes(self) -> int:
        """An estimate of the entries' memory."""
        return self.size_bytes + ENTRY_OVERHEAD_BYTES * len(self.entries)

    @property
    def first_index(self) -> int:
        return self.entries[0].index

    @property
    def last_index(self) -> int:
        return self.entries[-1].index

    @property
    def last_position(self) -> LogPosition:
        return LogPosition(self.entries[-1].term, self.entries[-1].index)

    def term_at(self, index: int) -> int | None:
        """Return the term of the entry at ``index``, or None if the log does not have it."""
        offset = index - self.entries[0].index
        return self.entries[offset].term if 0 <= offset < len(self.entries) else None

    def entry(self, index: int) -> Entry:
        """The entry at ``index``, which must be in the log."""
        offset = index - self.entries[0].index
        assert 0 <= offset < len(self.entries), f"{index} is not in {self.first_index}..{self.last_index}"
        return self.entries[offset]

    def entries_from(self, index: int, size_bytes: int) -> list[Entry]:
        """Return about ``size_bytes`` of consecutive entries, starting at ``index``.

        The entry that reaches the size limit is included, so the total may exceed it.
        """
        begin = index - self.first_index
        assert 0 <= begin < len(self.entries), f"{index} is not in {self.first_index}..{self.last_index}"
        if begin == len(self.entries) - 1:  # Most calls ask for the newest entry.
            return self.entries[begin:]
        end = bisect_left(self._offsets, self._offsets[begin] + size_bytes, begin + 1)
        return self.entries[begin:end]

    def between(self, after_index: int, last_index: int) -> list[Entry] | None:
        """Return the entries after ``after_index`` up to ``last_index``, or None if the log no longer reaches back that
        far.
        """
        first = self.first_index
        return self.entries[after_index + 1 - first : last_index + 1 - first] if after_index >= first else None

    def last_payload_after(self, index: int) -> bytes | None:
        """Return the newest payload for the state machine among the entries after ``index``, if there is one."""
        for position in range(self.last_index, index, -1):
            command = self.entry(position).command
            if command[0] == REGULAR:
                return command[1:]
        return None

    def bytes_after(self, index: int) -> int:
        """Return the size of the log's entries after ``index``."""
        begin = min(max(index + 1 - self.first_index, 0), len(self.entries))
        return self._offsets[-1] - self._offsets[begin]

    def voters_at(self, index: int) -> tuple[NodeId, ...]:
        """The voters as of ``index``, which must not lie before the log."""
        return voters_at(self._base_voters, self.entries, index)

    def add(self, command: bytes, index: int, term: int) -> None:
        """Append an entry for pysyncobj. After a snapshot it adds the base again, which ``reset`` has put there."""
        if index > self.last_index:
            self.append(new_tuple(Entry, (command, index, term)))
        else:
            assert self.entry(index) == (command, index, term), f"pysyncobj's base entry {index} differs from the log's"

    def append(self, entry: Entry) -> None:
        """Append an entry, whose index must follow the last one's."""
        assert entry.index == self.last_index + 1, f"entry {entry.index} does not follow {self.last_index}"
        self.entries.append(entry)
        self._offsets.append(self._offsets[-1] + len(entry.command))
        self.appended_bytes += len(entry.command)
        self._disk.append(entry)
        if is_change(entry.command):
            self.voters = self.voters_at(entry.index)

    def truncate_from(self, index: int) -> None:
        """Drop the entries from ``index`` on, because they conflict with a newer leader's log.

        Committed entries never conflict, so they are never dropped.
        """
        if index > self.last_index:
            return
        assert index > self.commit_index, f"truncation at {index} would drop committed entries ({self.commit_index})"
        assert index >= self.first_index + 2, f"truncation at {index} would drop the base of {self.first_index}"
        cut = index - self.first_index
        del self._offsets[cut + 1 :]
        del self.entries[cut:]
        self._disk.truncate_from(index)
        self.voters = self.voters_at(self.last_index)

    def trim_to(self, index: int) -> None:
        """Drop the entries before ``index``, but always keep the last two."""
        index = min(index, self.last_index - 1)
        cut = index - self.first_index
        if cut <= 0:
            return
        # The base voters already include the effect of the first remaining entry. That entry is applied to them again
        # at load, which changes nothing.
        self._base_voters = self.voters_at(index)
        del self._offsets[:cut]
        del self.entries[:cut]
        self._disk.trim_to(index, self._base_voters)

    def reset(self, base: Sequence[Entry], voters: Sequence[NodeId]) -> None:
        """Replace the whole log with ``base``, the last two entries that a snapshot covers."""
        assert [entry.index - base[0].index for entry in base] == [0, 1], f"not a base: {[e[1:] for e in base]}"
        self.entries[:] = base  # In place, because pysyncobj keeps a reference to this list.
        self._base_voters = tuple(voters)
        self._offsets = _offsets_of(base)
        self._disk.reset(base, self._base_voters)
        self.voters = self.voters_at(self.last_index)

    def set_hard_state(self, term: int, vote: NodeId | None) -> None:
        """Record term and vote (Raft Figure 2). They must be on disk before any reply that depends on them is sent."""
        assert term >= self.term, f"the term went back from {self.term} to {term}"
        assert term > self.term or self.vote in (None, vote), f"a second vote in term {term}: {self.vote}, then {vote}"
        self.term = term
        self.vote = vote
        self._disk.set_hard_state(term, vote)

    def set_commit_index(self, index: int) -> None:
        """Record the commit index, as a lower bound for the next startup. It goes to disk along with the next write."""
        if index != self.commit_index:
            self.commit_index = index
            self._disk.set_commit_index(index)

"""Rebuilds a node's logs from the segments and journal records that are still readable. Does no I/O.

The log's files (``log_files``) form a sequence: segment N, the journal's records of generation N, segment N + 1, and so
on. This module replays what is left of that sequence. If a segment is lost, the records of earlier generations that
have not been overwritten yet are used in its place.

Invariant: an entry is kept across a gap in the sequence only if no leader can have replaced it meanwhile.
"""

from collections.abc import Iterable, Mapping, Sequence

from dkv.raft.contracts import Change, Entry, GroupId, GroupState
from dkv.raft.storage import segments
from dkv.raft.storage.journal import Record
from dkv.raft.storage.salvage import LogRemains, commit_index_of
from dkv.raft.storage.segments import Segment


class _Log:
    """One Raft group's log while it is rebuilt from the readable segment files and journal records.

    ``is_behind`` means that the group may have had changes that are lost. It is set when a segment or record is
    missing, and cleared by the next segment or record that contains this group's metadata.
    """

    def __init__(self, state: GroupState) -> None:
        self.state = state
        self.is_behind = False
        self.entries: dict[int, Entry] = {}

    def become(self, state: GroupState, kept_index: int) -> None:
        """Replace the log's metadata with the later ``state``, and drop the entries that may no longer be valid.

        All entries after ``kept_index`` are dropped. So are the uncommitted entries that a leader may have replaced
        between the old and the new ``state``.
        """
        before = self.state
        committed = commit_index_of(self.state)
        # If the first index has risen, the log may have been reset to a snapshot, which says nothing about the entries
        # that it replaced.
        doubtful_to = before.last_index if self.is_behind else min(before.last_index, state.first_index - 1)
        for index in range(committed + 1, doubtful_to + 1):
            # An entry of the node's present term is in its leader's log, so that leader has not replaced it.
            if index in self.entries and self.entries[index].term != state.term:
                del self.entries[index]
        for index in range(kept_index + 1, before.last_index + 1):
            self.entries.pop(index, None)
        self.state = state
        self.is_behind = False

    def add(self, entries: Iterable[Entry]) -> None:
        self.entries.update({entry.index: entry for entry in entries})


class _Replay:
    def __init__(self) -> None:
        self.logs: dict[GroupId, _Log] = {}

    def gap(self) -> None:
        for log in self.logs.values():
            log.is_behind = True

    def segment(self, segment: Segment) -> None:
        self.gap()  # A segment may hold one more commit than the records before it.
        self.logs = {group: log for group, log in self.logs.items() if group in segment.manifest.states}
        for group, state in segment.manifest.states.items():
            self._log(group, state).become(state, state.last_index)
        for group, entries in segment.entries:
            self.logs[group].add(entries)

    def runs(self, segment: Segment, found: Mapping[int, Segment]) -> None:
        """Add the entries that, according to the manifest of ``segment``, are stored in other segments."""
        for group, runs in segment.manifest.runs.items():
            for run in runs:
                for owner, entries in found[run.segment].entries if run.segment in found else ():
                    if owner == group:
                        self.logs[group].add(e for e in entries if run.first_index <= e.index <= run.last_index)

    def change(self, change: Change) -> None:
        log = self._log(change.group, change.state)
        log.become(change.state, change.kept_index)
        log.add(change.entries)

    def _log(self, group: GroupId, state: GroupState) -> _Log:
        return self.logs.setdefault(group, _Log(state))


def replay(
    found: Mapping[int, Segment], records: Sequence[Record], *, is_end_proven: bool
) -> tuple[dict[GroupId, LogRemains], bool]:
    """Rebuild each Raft group's log from the readable segment files and journal ``records``.

    Returns the readable part of each group's log, and a flag that is true if no group can be missing.

    ``found`` maps segment numbers to segments, which may be only partly readable. The segments and ``records`` must
    belong to one log and one node identity. Pass ``is_end_proven`` as true if nothing was written after the last
    segment or record.
    """
    steps: dict[tuple[int, int], Segment | Record] = {(each.generation, each.serial): each for each in records}
    steps |= {(number, 0): segment for number, segment in found.items()}  # Record 0 of a generation is empty.
    state = _Replay()
    previous = (0, 0)
    knows_groups = False
    for (generation, serial), step in sorted(steps.items()):
        if isinstance(step, Segment):
            state.segment(step)
            knows_groups = True
            if generation == max(found):
                state.runs(step, found)
        else:
            if previous != (generation, serial - 1):
                state.gap()
                knows_groups = False
            for change in segments.decode_changes(step.payload) if serial else ():
                state.change(change)
        previous = generation, serial
    logs = {
        group: LogRemains(log.state, log.entries, is_end_proven and not log.is_behind)
        for group, log in state.logs.items()
    }
    return logs, knows_groups and is_end_proven

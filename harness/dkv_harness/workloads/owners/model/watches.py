"""A ``Mirror`` rebuilds a client's keys from the events of a watch, and checks each event against the model.

For each key, the sets and deletions must arrive exactly as the model's timeline recorded them.

Events for expiries and prefix deletions cannot be predicted, because either of them may be the one that removes a key.
So they are checked indirectly. The answer to each write says whether the key existed before it. When that write's event
arrives, the mirror must agree.
"""

from collections import Counter, defaultdict, deque

from dkv_harness.workloads.owners.model.operations import Change
from dkv_harness.workloads.owners.model.promises import Promise
from dkv_harness.workloads.owners.model.timeline import Owed, Row, Timeline


class Mirror:
    """Checks the events of a watch that begins at the timeline's newest state.

    ``name`` is the watched key if ``is_key`` is true, and otherwise the watched prefix.
    """

    def __init__(self, timeline: Timeline, name: str, *, is_key: bool = False) -> None:
        assert not timeline.is_open, "a watch that begins during a write may or may not tell it"
        self._timeline = timeline
        self._name = name
        self._is_key = is_key
        self._taken = len(timeline.changes)
        self._owed = defaultdict[str, deque[Owed]](deque)
        self._prefix_deletions = Counter[str]()
        self._last_revision = 0
        self._revisions: dict[str, int] = {}
        """Maps each key that has a value, according to the watch, to its revision."""
        self._unknown: set[str] = set()
        """The keys for which the watch has had no event yet, and which may or may not exist.

        Such a key may have expired before the watch began. If it expires later, the watch delivers an event for that.
        """
        for key in filter(self._covers, timeline.versions):
            row = timeline.row(key)
            if row and row.lifetime is None:
                self._revisions[key] = row.revision
            else:
                self._unknown.add(key)

    def hear(self, change: Change, heard_s: float) -> None:
        """Judge the next event. Raises ``Broken``."""
        self._take_changes()
        if not self._timeline.is_sharded:
            self._expect(change.revision >= self._last_revision, "{} after revision {}", change, self._last_revision)
            self._last_revision = change.revision
        if change.kind == "delete_prefix":
            self._hear_prefix_deletion(change)
        elif change.kind == "expire":
            self._hear_expiry(change, heard_s)
        else:
            self._hear_write(change)

    def lacks(self, now_s: float) -> str:
        """Describe one change that the watch has not delivered yet, or return "" if it has delivered all."""
        self._take_changes()
        for owed in filter(None, self._owed.values()):
            return str(owed[0].change)
        for key in self._revisions:
            row = self._timeline.row(key)
            if row is None or row.was_gone(now_s):
                return f"that {key!r} is gone"
        return ""

    def _hear_write(self, change: Change) -> None:
        key = change.key
        self._expect(self._owed[key], "{}, which it has told before or which did not happen since it began", change)
        owed = self._owed[key].popleft()
        self._expect(change == owed.change, "{}, but that key's next change is {}", change, owed.change)
        if key in self._unknown:
            self._unknown.remove(key)
        elif owed.found:
            self._expect(key in self._revisions, "that a key was gone, which {} still found", change)
        else:
            self._expect(key not in self._revisions, "{}, but not that the key had gone before", change)
        if change.kind == "set":
            self._revisions[key] = change.revision
        else:
            self._revisions.pop(key, None)

    def _hear_expiry(self, change: Change, heard_s: float) -> None:
        if change.key in self._unknown:
            self._unknown.remove(change.key)
            return
        self._expect(change.key in self._revisions, "{} of a key without a value", change)
        row = self._as_last_renewed(change.key, self._revisions.pop(change.key))
        if not row.may_be_gone(heard_s):
            # The expiry may be right, and belong to a later write that the watch has skipped.
            for owed in self._owed[change.key]:
                self._expect(owed.change.revision >= change.revision, "{}, but skipped {}", change, owed.change)
        template = "at {:.3f} s a watch told {}, but the key had {}"
        self._timeline.tally.expect(Promise.NOT_EARLY, row.may_be_gone(heard_s), template, heard_s, change, row)

    def _hear_prefix_deletion(self, change: Change) -> None:
        self._expect(self._prefix_deletions[change.key], "{} more often than it happened", change)
        self._prefix_deletions[change.key] -= 1
        for key in self._timeline.keys(change.key):
            self._revisions.pop(key, None)

    def _as_last_renewed(self, key: str, revision: int) -> Row:
        return next(row for _, row in reversed(self._timeline.versions[key]) if row and row.revision == revision)

    def _take_changes(self) -> None:
        for owed in self._timeline.changes[self._taken :]:
            if owed.change.kind == "delete_prefix":
                self._prefix_deletions[owed.change.key] += 1
            elif self._covers(owed.change.key):
                self._owed[owed.change.key].append(owed)
        self._taken = len(self._timeline.changes)

    def _covers(self, key: str) -> bool:
        return key == self._name if self._is_key else key.startswith(self._name)

    def _expect(self, holds: object, template: str, *values: object) -> None:
        self._timeline.tally.expect(Promise.WATCHES, holds, "a watch of {} told " + template, self._name, *values)

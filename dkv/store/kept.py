"""A node's view of the kept prefixes (``dkv.kv.versions``), which all its Raft groups share.

Invariant: once the history of a prefix counts as complete, no leader proposes a change under it without a note.
``dkv.sharding.history_rules`` waits until each node that may lead has the rule in its log. Two things remain to be done
here. A leader refuses a write that got its notes elsewhere or earlier, by older rules. And a node that has just started
or been elected counts the rules in its log too, although it has not applied them yet.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Final

from dkv.errors import Busy
from dkv.kv import features
from dkv.kv.commands import Command, Op, Row, decode_batch
from dkv.kv.sharded.entries import prepared_by
from dkv.kv.state_machine import KeyValue
from dkv.kv.versions import rules
from dkv.kv.versions.notes import Retentions
from dkv.kv.versions.rules import Rules
from dkv.raft.messages import REGULAR

if TYPE_CHECKING:
    from dkv.raft.replica import Replica

RETRY_AFTER_S: Final = 0.05
"""A node learns a new rule within a few commits."""

_ENCODED_KEY: Final = rules.KEY.encode()


class KeptPrefixes:
    """Follows the rules in a replica of the home group (group 1). Writes get their notes from ``retentions``."""

    def __init__(self, replica: Replica[KeyValue]) -> None:
        self._replica = replica
        self._system: Mapping[str, Row] | None = None
        self._term = -1
        self._unapplied: dict[int, Rules] = {}
        """The rules that were in the log but not in the state when this node started or its term began, by index."""
        self.retentions = Retentions()
        self.follow()

    def follow(self) -> None:
        """Called after each iteration of the Raft loop."""
        replica = self._replica
        if replica.term != self._term or (self._unapplied and replica.applied_index >= min(self._unapplied)):
            self._term = replica.term
            self._unapplied = self._rules_in_log()
            self._system = None
        system = replica.machine.system
        if system is not self._system:
            self._system = system
            is_sparse = features.level_in(system) >= features.SPARSE_HISTORY
            self.retentions = Retentions([rules.rules_in(system), *self._unapplied.values()], is_sparse)

    def _rules_in_log(self) -> dict[int, Rules]:
        log = self._replica.log
        found = {}
        for entry in log.between(self._replica.applied_index, log.last_index) or []:
            if entry.command[0] == REGULAR and _ENCODED_KEY in entry.command:
                for command in decode_batch(entry.command[1:]).commands:
                    if command.key == rules.KEY:
                        found[entry.index] = rules.decode(command.value)
        return found

    def check(self, commands: Sequence[Command]) -> None:
        """Raise ``Busy`` if a write, or a step that prepares one, lacks a note that the current rules require."""
        retentions = self.retentions
        if not retentions.prefixes:
            return
        written = prepared_by(commands[0]) if commands[0].op is Op.SHARD else commands
        if retentions.may_concern(written) and any(map(retentions.lacks_note, written)):
            raise Busy(
                "The history of this key was turned on while the write was under way, so the write would not be "
                "recorded. Nothing was changed; try again.",
                retry_after_s=RETRY_AFTER_S,
            )

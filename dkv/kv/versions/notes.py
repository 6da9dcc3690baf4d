"""Finds the commands that may change kept keys, and gives them a ``Note``, so that they are recorded."""

from bisect import bisect_right
from collections.abc import Iterable, Sequence
from typing import Final

from msgspec.structs import replace

from dkv.kv.commands import Command, Note, Op, SparseNote, note_of, with_note
from dkv.kv.properties import KEYED
from dkv.kv.transactions import commands_in
from dkv.kv.versions.rules import Rules

OWN_KEY: Final = ""
"""The only prefix in the note of a command on one key. It matches that key, and keeps a batch's notes small."""

_WRITING: Final = KEYED - {Op.GET}
_DELETE_PREFIX: Final = Op.DELETE_PREFIX
_LAST_CHARACTER: Final = "\U0010ffff"


class Retentions:
    """The kept prefixes of one or several sets of rules, for fast lookups.

    If the sets disagree about a key, it gets the longest retention. ``is_sparse`` selects the kind of note, and may be
    set only from feature level 9 on.
    """

    __slots__ = ("_is_sparse", "_keep_ms", "prefixes")

    def __init__(self, sets: Iterable[Rules] = (), is_sparse: bool = False) -> None:
        self._is_sparse = is_sparse
        self.prefixes: list[str] = []
        """The kept prefixes in order. None begins with another."""
        self._keep_ms: dict[str, int] = {}
        pairs = [(prefix, rule.keep_ms) for rules in sets for prefix, rule in rules.by_prefix.items()]
        for prefix, keep_ms in sorted(pairs):
            if not self.prefix_of(prefix):
                self.prefixes.append(prefix)
            covering = self.prefixes[-1]
            self._keep_ms[covering] = max(keep_ms, self._keep_ms.get(covering, 0))

    def prefix_of(self, key: str) -> str:
        """The kept prefix that the key begins with, or ""."""
        place = bisect_right(self.prefixes, key)
        if not place:
            return ""
        prefix = self.prefixes[place - 1]
        return prefix if key.startswith(prefix) else ""

    def may_concern(self, commands: Sequence[Command]) -> bool:
        """A fast test that is false for most requests which change no kept key.

        From a key that is not kept up to the next kept prefix, no key is kept. Most keys of a batch lie in that range.
        """
        prefixes = self.prefixes
        unkept_from = unkept_until = ""
        for command in commands:
            key = command.key
            if not key or command.op is _DELETE_PREFIX:  # Only a transaction has no key.
                return True
            if unkept_from <= key < unkept_until:
                continue
            place = bisect_right(prefixes, key)
            if place and key.startswith(prefixes[place - 1]):
                return True
            unkept_from = key
            unkept_until = prefixes[place] if place < len(prefixes) else _LAST_CHARACTER
        return False

    def noted(self, commands: Sequence[Command], author: str, time_us: int) -> list[Command]:
        """Return the commands, with a note on each that may change a kept key."""
        kind = SparseNote if self._is_sparse else Note
        noted = []
        for command in commands:
            kept = self._kept_by(command)
            noted.append(with_note(command, kind(author, time_us, kept)) if kept else command)
        return noted

    def lacks_note(self, command: Command) -> bool:
        """Whether the command was noted by older rules, so that a change would be missed or dropped too early."""
        note = note_of(command)
        for prefix, keep_ms in self._kept_by(command).items():
            if note is None or retention_ms(note, prefix) < keep_ms:
                return True
        return False

    def _kept_by(self, command: Command) -> dict[str, int]:
        """The prefixes under which the command may change kept keys, each with its retention."""
        if command.op is Op.DELETE_PREFIX:
            deleted = command.key
            met = [each for each in self.prefixes if each.startswith(deleted) or deleted.startswith(each)]
            return {max(each, deleted): self._keep_ms[each] for each in met}
        if command.op is Op.TXN:
            met = [self.prefix_of(key) for key in keys_written(command)]
            return {each: self._keep_ms[each] for each in met if each}
        prefix = self.prefix_of(command.key)
        return {OWN_KEY: self._keep_ms[prefix]} if prefix and command.op in _WRITING else {}


def keys_written(command: Command) -> list[str]:
    """The keys that a transaction or a command on one key may set, delete or renew."""
    if command.op is Op.TXN:
        return [each.key for each in commands_in(command) if each.op in _WRITING]
    return [command.key]


def retention_ms(note: Note, key: str) -> int:
    """The retention that the note gives the key, or 0 if the key is not kept."""
    for prefix, keep_ms in note.kept.items():
        if key.startswith(prefix):
            return keep_ms
    return 0


def inheriting(command: Command, note: Note | None) -> Command:
    """Return a command from a transaction with its own part of the transaction's ``note``, so that it can run alone."""
    if note is None or command.op not in _WRITING:
        return command
    keep_ms = retention_ms(note, command.key)
    return with_note(command, replace(note, kept={OWN_KEY: keep_ms})) if keep_ms else command

"""The difference between the stored keys and the keys of a file, for ``dkv import --replace``. Pure.

Invariant: after the commands of a difference, the stored keys are those of the file, each with the file's value and
TTL. No command touches a key that was equal already. The exception is a key that expires before it is renewed: the
caller must add that one afterwards.
"""

from base64 import b64decode, b64encode
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import Final

import msgspec

from dkv.client.requests.calls import Command
from dkv.client.requests.scans import Item

SEPARATORS: Final = ("/", ":")

NAME_ENDS: Final = (*SEPARATORS, ".", "-", "_", "|")
"""A prefix that ends in one of these has a whole name. So it does not match a longer name by mistake."""


@dataclass(frozen=True, slots=True)
class Content:
    """What a key holds. Text is never equal to bytes, since a reader gets another type."""

    value: str | bytes
    ttl_s: float | None = None

    @staticmethod
    def of(command: Command) -> Content:
        """Return what a key holds after this set command."""
        value = b64decode(command["val"]) if "encoding" in command else command["val"]
        return Content(value, command.get("ttl"))


@dataclass(frozen=True, slots=True)
class Change:
    """A key that differs. ``old`` is None if the key is to be added, and ``new`` is None if it is to be deleted."""

    key: str
    old: Content | None
    new: Content | None

    @property
    def is_renewal(self) -> bool:
        """Whether the key has the same value, and a TTL, on both sides."""
        if self.old is None or self.new is None:
            return False
        return self.old.value == self.new.value and None not in (self.old.ttl_s, self.new.ttl_s)

    @property
    def command(self) -> Command:
        """The command to send. A renewal keeps the revision, by which a program recognises its ephemeral key."""
        if self.new is not None and self.is_renewal:
            return {"cmd": "renew", "key": self.key, "ttl": self.new.ttl_s}
        return self._set_or_delete

    @property
    def _set_or_delete(self) -> Command:
        """The command that has the wanted result whatever the key holds."""
        if self.new is None:
            return {"cmd": "delete", "key": self.key}
        command: Command = {"cmd": "set", "key": self.key, "val": self.new.value}
        if isinstance(self.new.value, bytes):
            command.update(val=b64encode(self.new.value).decode(), encoding="base64")
        if self.new.ttl_s is not None:
            command["ttl"] = self.new.ttl_s
        return command

    @property
    def size_bytes(self) -> int:
        """The size of this change as a line of a file, which is what the limit of an atomic import counts."""
        line = self._set_or_delete
        del line["cmd"]
        return len(msgspec.json.encode(line)) + 1


@dataclass(frozen=True, slots=True)
class Difference:
    """The changes in the order of their keys, and the number of keys that need none.

    ``skipped`` is the number of the file's keys that were left out of the comparison.
    """

    changes: list[Change]
    unchanged: int
    skipped: int = 0

    @property
    def counts(self) -> dict[str, int]:
        added = sum(change.old is None for change in self.changes)
        deleted = sum(change.new is None for change in self.changes)
        changed = len(self.changes) - added - deleted
        counts = {"added": added, "changed": changed, "deleted": deleted, "unchanged": self.unchanged}
        if self.skipped:
            counts["skipped"] = self.skipped
        return counts

    @property
    def size_bytes(self) -> int:
        return sum(change.size_bytes for change in self.changes)


def difference_of(stored: Iterable[Item], wanted: Mapping[str, Content], skipped: Collection[str] = ()) -> Difference:
    """Return the changes that make the ``stored`` keys equal to the ``wanted`` ones, except for ``skipped`` keys.

    A key with a TTL on either side is never equal: a stored TTL is running out, and a wanted one counts from now.
    """
    missing = dict(wanted)
    changes = []
    unchanged = 0
    for item in stored:
        if item.key in skipped:
            continue
        old = Content(item.value, item.ttl)
        new = missing.pop(item.key, None)
        if old == new and old.ttl_s is None:
            unchanged += 1
        else:
            changes.append(Change(item.key, old, new))
    changes += [Change(key, None, new) for key, new in missing.items()]
    return Difference(sorted(changes, key=lambda change: change.key), unchanged, len(skipped))


def folder_of(prefix: str, keys: Collection[str]) -> str:
    """Return ``prefix``, with the separator that follows it in all ``keys`` if it seems to lack that separator."""
    if prefix.endswith(NAME_ENDS):
        return prefix
    folders = (prefix + separator for separator in SEPARATORS)
    return next((folder for folder in folders if all(key.startswith(folder) for key in keys)), prefix)


def common_prefix(keys: Collection[str]) -> str:
    """Return the longest prefix of all ``keys``, of which there must be at least one."""
    prefix = min(keys)
    last = max(keys)
    while not last.startswith(prefix):
        prefix = prefix[:-1]
    return prefix

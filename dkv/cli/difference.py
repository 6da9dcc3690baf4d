"""The difference between the stored keys and the keys of a file, for ``dkv import --replace``. Pure.

Invariant: after the commands of a difference, the stored keys are those of the file, each with the file's value and
TTL. No command touches a key that was equal already.
"""

from __future__ import annotations

from base64 import b64decode, b64encode
from collections.abc import Iterable, Mapping
from dataclasses import dataclass

import msgspec

from dkv.client.requests.calls import Command
from dkv.client.requests.scans import Item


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
    def command(self) -> Command:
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
        line = self.command
        del line["cmd"]
        return len(msgspec.json.encode(line)) + 1


@dataclass(frozen=True, slots=True)
class Difference:
    """The changes in the order of their keys, and the number of keys that need none."""

    changes: list[Change]
    unchanged: int

    @property
    def counts(self) -> dict[str, int]:
        added = sum(change.old is None for change in self.changes)
        deleted = sum(change.new is None for change in self.changes)
        changed = len(self.changes) - added - deleted
        return {"added": added, "changed": changed, "deleted": deleted, "unchanged": self.unchanged}

    @property
    def size_bytes(self) -> int:
        return sum(change.size_bytes for change in self.changes)


def difference_of(stored: Iterable[Item], wanted: Mapping[str, Content]) -> Difference:
    """Return the changes that make the ``stored`` keys equal to the ``wanted`` ones.

    A key with a TTL on either side is never equal: a stored TTL is running out, and a wanted one counts from now.
    """
    missing = dict(wanted)
    changes = []
    unchanged = 0
    for item in stored:
        old = Content(item.value, item.ttl)
        new = missing.pop(item.key, None)
        if old == new and old.ttl_s is None:
            unchanged += 1
        else:
            changes.append(Change(item.key, old, new))
    changes += [Change(key, None, new) for key, new in missing.items()]
    return Difference(sorted(changes, key=lambda change: change.key), unchanged)

"""The replies of ``/v1/history``, which list the changes of kept keys. Nodes encode them, and clients decode them."""

from base64 import b64decode, b64encode
from datetime import datetime
from typing import Final, Literal

import msgspec

PATH: Final = "/v1/history"
RULES_PATH: Final = f"{PATH}/rules"
PURGE_PATH: Final = f"{PATH}/purge"


class ChangedValue(msgspec.Struct, frozen=True, omit_defaults=True):
    """A key's value before or after a change.

    ``val`` is in base64 if ``type`` is "bytes". ``ttl`` is the seconds that the key had left at the time of the change,
    if it expires. ``truncated`` says that only the beginning of the value is given.
    """

    val: str
    revision: int
    ttl: float | None = None
    truncated: bool = False
    encoding: str | None = None
    type: str | None = None

    @property
    def value(self) -> str | bytes:
        """The value as it was stored: text or bytes."""
        return self.val if self.type is None else b64decode(self.val)


def changed_value(value: str | bytes, revision: int, ttl_ms: int, *, truncated: bool = False) -> ChangedValue:
    ttl_s = ttl_ms / 1000 if ttl_ms else None
    if isinstance(value, str):
        return ChangedValue(value, revision, ttl_s, truncated)
    return ChangedValue(b64encode(value).decode(), revision, ttl_s, truncated, "base64", "bytes")


class EarlierChanges(msgspec.Struct, frozen=True):
    """The latest time and revision among a key's earlier changes, whether or not those are still stored."""

    time: datetime
    revision: int


class Change(msgspec.Struct, frozen=True):
    """One change of a kept key.

    ``old`` is absent for a new key, and ``new`` after a deletion. All changes of one batch, transaction or prefix
    deletion have the same ``time``. ``number`` counts the key's changes from 0. Changes of the same key, and
    changes with the same ``sequence``, were committed in the order of their revisions.
    """

    key: str
    time: datetime
    author: str
    kind: Literal["set", "delete", "renew"]
    old: ChangedValue | None
    new: ChangedValue | None
    revision: int
    number: int
    sequence: int
    earlier: EarlierChanges | None


class HistoryRule(msgspec.Struct, frozen=True):
    """A kept prefix.

    ``keep`` is its retention in seconds. All its changes from ``complete_from`` on were recorded. That time is absent
    if the request that made the rule did not finish.
    """

    prefix: str
    keep: float
    complete_from: datetime | None


class PurgedKeys(msgspec.Struct, frozen=True):
    """A key, or a ``prefix``, whose versions up to ``time`` were purged. An unfinished purge has no time.

    ``revision`` is the cluster's at that time, or 0 if it is sharded.
    """

    key: str
    prefix: bool
    time: datetime | None
    revision: int


class ChangePage(msgspec.Struct, frozen=True):
    """One page of changes, in the order of their keys, and for each key newest first.

    To get the next page, send ``next`` as the parameter ``token``. It is null on the last page. ``rules`` and
    ``purges`` are those that concern the requested keys, as of the node's time ``now``.
    """

    changes: list[Change]
    next: str | None
    now: datetime
    rules: list[HistoryRule]
    purges: list[PurgedKeys]


class RulesReply(msgspec.Struct, frozen=True):
    """All kept prefixes, in order."""

    rules: list[HistoryRule]


class KeptReply(HistoryRule, frozen=True):
    """The rule of a kept prefix, and the cluster's ``feature_level``, which a node of 0.19 does not send.

    ``raised_feature_level`` says that the request raised it, so that older versions can no longer open the data.
    """

    raised_feature_level: bool
    feature_level: int = 8


class StoppedReply(msgspec.Struct, frozen=True):
    """``stopped`` is false if the prefix had no rule."""

    stopped: bool


class PurgedReply(msgspec.Struct, frozen=True):
    """The number of versions that were removed."""

    purged: int

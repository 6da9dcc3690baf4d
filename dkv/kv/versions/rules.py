"""Which prefixes are kept, for how long, and which parts of their history are known to be missing.

All of it is one system row, so that a compare-and-swap on that row keeps two admins from making overlapping rules.
Times are wall times in microseconds since 1970.
"""

from collections.abc import Mapping
from typing import Any, Final

import msgspec

from dkv.errors import BadRequest, TooLarge
from dkv.kv.commands import SYSTEM_PREFIX, Row
from dkv.notation import quoted

KEY: Final = SYSTEM_PREFIX + "history-rules"

RULES_MAX: Final = 64
PURGES_MAX: Final = 128
"""The limits for rules and for remembered purges. With keys of 4 KiB, their row still fits into a value of 1 MiB."""

EARLIER_MAX: Final = 4
"""How many of its shorter retentions a rule remembers. An admin rarely raises one more than twice in a row."""


class Rule(msgspec.Struct, frozen=True, array_like=True):
    """The retention of a kept prefix.

    Every change from ``since_us`` on is recorded with ``keep_ms``. That time is None while some node may not know the
    rule yet. ``earlier`` has the same two numbers for the shorter retentions before, whose versions keep their expiry.
    dkv 0.19 ignores that field, and so claims less history.
    """

    keep_ms: int
    since_us: int | None = None
    earlier: tuple[tuple[int, int], ...] = ()

    def complete_from_us(self, now_us: int) -> int | None:
        """The earliest time from which all changes are still stored, apart from purges and the limit for each key."""
        return min((max(since_us, now_us - 1000 * keep_ms) for keep_ms, since_us in self._periods()), default=None)

    def with_retention(self, keep_ms: int) -> Rule:
        if keep_ms > self.keep_ms:
            return Rule(keep_ms, None, self._periods()[-EARLIER_MAX:])
        return Rule(keep_ms, self.since_us, tuple((min(each, keep_ms), since_us) for each, since_us in self.earlier))

    def not_before(self, time_us: int) -> Rule:
        """Return the rule without a claim to the changes before ``time_us``."""
        earlier = tuple((keep_ms, max(since_us, time_us)) for keep_ms, since_us in self.earlier)
        return Rule(self.keep_ms, None if self.since_us is None else max(self.since_us, time_us), earlier)

    def _periods(self) -> tuple[tuple[int, int], ...]:
        return self.earlier if self.since_us is None else (*self.earlier, (self.keep_ms, self.since_us))


class Subject(msgspec.Struct, frozen=True, array_like=True):
    """One key, or all keys with a prefix."""

    key: str
    is_prefix: bool

    def covers(self, other: Subject) -> bool:
        return other.key.startswith(self.key) if self.is_prefix else other == self

    def meets(self, other: Subject) -> bool:
        return self.covers(other) or other.covers(self)


class Purge(msgspec.Struct, frozen=True, array_like=True):
    """A record that the subject's versions were removed, without which its keys would look unchanged.

    ``time_us`` is None until the purge has ended. ``revision`` is the cluster's at that time, or 0 if it is sharded.
    """

    subject: Subject
    time_us: int | None = None
    revision: int = 0


class Rules(msgspec.Struct, frozen=True, array_like=True):
    """The rules by prefix, and the purges, oldest first. Invariant: no kept prefix begins with another."""

    by_prefix: dict[str, Rule] = {}
    purges: list[Purge] = []

    def meeting(self, subject: Subject) -> dict[str, Rule]:
        """The rules that keep some of the subject's keys, in the order of their prefixes."""
        return {prefix: rule for prefix, rule in sorted(self.by_prefix.items()) if subject.meets(Subject(prefix, True))}

    def with_retention(self, prefix: str, keep_ms: int) -> Rules:
        """Add or change a rule. Raises ``BadRequest`` or ``TooLarge``."""
        before = self.by_prefix.get(prefix)
        if before is not None:
            return self.with_rule(prefix, before.with_retention(keep_ms))
        self._check_new(prefix)
        return self.with_rule(prefix, Rule(keep_ms))

    def _check_new(self, prefix: str) -> None:
        for other in self.meeting(Subject(prefix, True)):
            raise BadRequest(
                f"{quoted(prefix)} overlaps the kept prefix {quoted(other)}, and a key can have only one rule. Nothing "
                "was changed; use that rule, or choose another prefix."
            )
        if len(self.by_prefix) >= RULES_MAX:
            raise TooLarge(
                f"{RULES_MAX} prefixes are kept already, which is the limit. Nothing was changed; replace several "
                "rules by one for a shorter prefix."
            )

    def with_rule(self, prefix: str, rule: Rule) -> Rules:
        return Rules(self.by_prefix | {prefix: rule}, self.purges)

    def without_rule(self, prefix: str) -> Rules:
        return Rules({other: rule for other, rule in self.by_prefix.items() if other != prefix}, self.purges)

    def with_purge(self, purge: Purge, now_us: int) -> Rules:
        """Remember a purge, in place of those that it covers.

        Beyond ``PURGES_MAX``, the oldest purge is forgotten. The history of its rules then begins after that purge.
        """
        others = [each for each in self.purges if not purge.subject.covers(each.subject)]
        purges = [each for each in (*others, purge) if self._matters(each, now_us)]
        by_prefix = dict(self.by_prefix)
        if len(purges) > PURGES_MAX:
            oldest = purges.pop(0)
            for prefix, rule in self.meeting(oldest.subject).items():
                by_prefix[prefix] = rule.not_before(oldest.time_us or now_us)
        return Rules(by_prefix, purges)

    def _matters(self, purge: Purge, now_us: int) -> bool:
        """Whether a purge may have removed a version that would otherwise still be within a rule's retention."""
        if purge.time_us is None:
            return True
        age_ms = (now_us - purge.time_us) // 1000
        return any(age_ms <= rule.keep_ms for rule in self.meeting(purge.subject).values())


_decoder: Final = msgspec.msgpack.Decoder(Rules)


def encode(rules: Rules) -> bytes:
    return msgspec.msgpack.encode(rules)


def decode(value: Any) -> Rules:
    return _decoder.decode(value)


def rules_in(system: Mapping[str, Row]) -> Rules:
    row = system.get(KEY)
    return Rules() if row is None else decode(row.value)

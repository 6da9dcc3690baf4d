"""Checks the events of a watch against the writes of one user, which writes one key at a time. Pure."""

from __future__ import annotations

from typing import NamedTuple

MISSED = "EVENT_MISSED"
"""A write was acknowledged, and the event of a later one came without it."""
REPEATED = "EVENT_REPEATED"
"""An event came whose revision is not above that of the one before."""
LATE = "EVENT_TIMEOUT"
"""A write was acknowledged, and neither its event nor a later one came in time."""


class Delivery(NamedTuple):
    """The outcome of one write's event. ``delay_s`` counts from the write; ``failure`` is None if all went well."""

    delay_s: float
    failure: str | None = None


class Deliveries:
    """The writes, by rising numbers, whose events are awaited. Each is reported at most once."""

    def __init__(self) -> None:
        self._sent_s: dict[int, float] = {}
        self._revision = 0

    def sent(self, number: int, now_s: float) -> None:
        """Note a write before it is sent, because its event may come before its reply."""
        self._sent_s[number] = now_s

    def failed(self, number: int) -> None:
        """The write was not acknowledged, so its event may come at any time or never."""
        self._sent_s.pop(number, None)

    def heard(self, number: int, revision: int, now_s: float) -> list[Delivery]:
        """Note the event of this write, and return the outcomes that it decides."""
        if revision <= self._revision:
            return [Delivery(0.0, REPEATED)]
        self._revision = revision
        settled = [each for each in self._sent_s if each <= number]
        return [Delivery(now_s - self._sent_s.pop(each), None if each == number else MISSED) for each in settled]

    def overdue(self, now_s: float, timeout_s: float) -> list[Delivery]:
        """Give up the events that have taken longer than ``timeout_s``. Call this between two writes."""
        late = [number for number, sent_s in self._sent_s.items() if now_s - sent_s > timeout_s]
        return [Delivery(now_s - self._sent_s.pop(number), LATE) for number in late]

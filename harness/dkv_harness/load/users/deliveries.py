"""Checks that a watch delivers one event for each write of a Locust user. The user's writes never overlap. Pure."""

from typing import NamedTuple

from dkv_harness.load.counters.guarantees import LATE, MISSED, REPEATED


class Delivery(NamedTuple):
    """The outcome of one write's event. ``delay_s`` counts from the write; ``failure`` is None if all went well."""

    delay_s: float
    failure: str | None = None


class Deliveries:
    """Tracks the writes whose events have not arrived yet. Writes have increasing numbers; each is reported once."""

    def __init__(self) -> None:
        self._sent_s: dict[int, float] = {}
        self._revision = 0

    def sent(self, number: int, now_s: float) -> None:
        """Note a write before it is sent, because its event may come before its reply."""
        self._sent_s[number] = now_s

    def failed(self, number: int) -> None:
        """Stop waiting for the event of a write that was not acknowledged, since it may come at any time or never."""
        self._sent_s.pop(number, None)

    def heard(self, number: int, revision: int, now_s: float) -> list[Delivery]:
        """Record that the watch event for write ``number`` has arrived, and return the outcomes that are now known.

        Those are the outcome of this write, and a MISSED failure for each earlier write whose event has not arrived.
        """
        if revision <= self._revision:
            return [Delivery(0.0, REPEATED)]
        self._revision = revision
        settled = [each for each in self._sent_s if each <= number]
        return [Delivery(now_s - self._sent_s.pop(each), None if each == number else MISSED) for each in settled]

    def overdue(self, now_s: float, timeout_s: float) -> list[Delivery]:
        """Stop waiting for events older than ``timeout_s``, and return them as LATE. Call this between two writes."""
        late = [number for number, sent_s in self._sent_s.items() if now_s - sent_s > timeout_s]
        return [Delivery(now_s - self._sent_s.pop(number), LATE) for number in late]

"""``KeyLog`` keeps the last requests for each key of a client that is not in the run's history. No I/O."""

from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass

from dkv.client import DkvError
from dkv_harness.history.records import Check, Validity

SHOWN_MAX = 4
"""The number of requests that are kept for each key and verb, so that polling reads do not displace the writes."""
KEYS_MAX = 5000
"""Beyond this number of keys, the one that was used first is forgotten."""


@dataclass(slots=True)
class Request:
    """What one request did to one key. ``action`` begins with a verb, as in ``set to 7``."""

    action: str
    sent_s: float
    ended_s: float | None = None
    outcome: str = ""

    def line(self, key: str) -> str:
        end = "?" if self.ended_s is None else f"{self.ended_s:.3f}"
        return f"{self.sent_s:.3f} to {end} s  {key}  {self.action} → {self.outcome or 'no reply'}"


class KeyLog:
    """Records requests, and creates the violations of the check ``name``. ``clock`` is the run's clock."""

    def __init__(self, name: str, clock: Callable[[], float]) -> None:
        self._name = name
        self._clock = clock
        self._requests: dict[str, dict[str, deque[Request]]] = {}
        self._failed_key: str | None = None

    @contextmanager
    def sending(self, actions: Mapping[str, str]) -> Iterator[dict[str, str]]:
        """Record the block as one request, which has an action for each of its keys.

        The block may put each key's result into the yielded dictionary. The others get "ok", or the error's code.
        """
        requests = {key: self._add(key, action) for key, action in actions.items()}
        outcomes: dict[str, str] = {}
        try:
            yield outcomes
        except DkvError as error:
            self._failed_key = next((key for key in actions if key not in outcomes), None)
            self._end(requests, outcomes, error.code)
            raise
        self._end(requests, outcomes, "ok")

    def violation(self, sentence: str, key: str | None = None, time_s: float | None = None) -> Check:
        """Return a violation with the last requests for ``key``, by default the key that had the last error."""
        key = key or self._failed_key
        requests = [each for of_verb in self._requests.get(key or "", {}).values() for each in of_verb]
        return Check(
            name=self._name,
            validity=Validity.INVALID,
            sentence=sentence,
            key=key,
            time_s=self._clock() if time_s is None else time_s,
            last_operations=tuple(each.line(key or "") for each in sorted(requests, key=lambda each: each.sent_s)),
        )

    def _add(self, key: str, action: str) -> Request:
        request = Request(action, self._clock())
        verb = action.partition(" ")[0]
        self._requests.setdefault(key, {}).setdefault(verb, deque(maxlen=SHOWN_MAX)).append(request)
        if len(self._requests) > KEYS_MAX:
            del self._requests[next(iter(self._requests))]
        return request

    def _end(self, requests: Mapping[str, Request], outcomes: Mapping[str, str], otherwise: str) -> None:
        ended_s = self._clock()
        for key, request in requests.items():
            request.ended_s = ended_s
            request.outcome = outcomes.get(key, otherwise)


def writes(values: Mapping[str, str | None]) -> dict[str, str]:
    """Return the actions of a batch that writes ``values``, in which None deletes its key."""
    return {key: "delete" if value is None else f"set to {value}" for key, value in values.items()}

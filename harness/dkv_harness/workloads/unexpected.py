"""The rule for an error that a test client of dkv did not expect. No I/O.

Faults explain an outage. No fault explains that a valid request is rejected as invalid, so that is a violation. Any
other error, such as ``COMPACTED``, may have a cause that the client cannot see. It is counted by its code, and the
summary shows the count.
"""

from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

from dkv.client import DkvError
from dkv.client.waits import is_outage
from dkv.errors import BY_CODE, BadRequest, IdReused, WaitTimeout

REJECTIONS = frozenset({BadRequest.code, IdReused.code})
"""The codes that a valid request never gets."""


def rejection(error: DkvError) -> str:
    """Return the sentence of the violation that ``error`` is, or "" if it is none."""
    return f"a valid request got {error.code}: {error}" if error.code in REJECTIONS else ""


def reason_of(error: DkvError) -> str:
    """Return the name under which a check is counted that ``error`` has prevented."""
    return "outage" if is_outage(error) else error.code


def is_unexpected(code: str) -> bool:
    """Whether a node's reply with this error code is neither a result of its request nor a sign of an outage."""
    kind = BY_CODE.get(code, DkvError)
    return not (kind.is_final or kind.retryable or kind is WaitTimeout)


@dataclass
class Errors:
    """Applies the rule to the requests of a client that goes on after an error. ``report`` takes a violation.

    ``name`` says in the summary whose errors these are. Outages are not counted, since faults cause thousands.
    """

    name: str
    report: Callable[[str], None]
    counts: Counter[str] = field(default_factory=Counter)

    def judge(self, error: DkvError) -> None:
        if sentence := rejection(error):
            self.report(sentence)
        elif not is_outage(error):
            self.count(error.code)

    def count(self, reason: str) -> None:
        self.counts[f"{reason} ({self.name})"] += 1

    @contextmanager
    def judging(self) -> Iterator[None]:
        """Catch an error that ends the block, and judge it."""
        try:
            yield
        except DkvError as error:
            self.judge(error)

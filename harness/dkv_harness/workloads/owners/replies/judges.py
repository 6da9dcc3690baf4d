"""The rules that the programs' results must follow. Each returns its objection, or "" if it has none. No I/O."""

import math
from collections.abc import Mapping, Sequence
from itertools import pairwise

from dkv.client import DkvError
from dkv.errors import Outcome
from dkv_harness.workloads.owners.scripts.either_client import OpenCall

UNTIMED_S = 20.0
"""The time for a call without a timeout in a cluster without faults. A watch leaves a silent node within 9 s."""


def allowed_effects(result: object) -> tuple[int, ...]:
    """Return how often a write may have taken effect, if its call has returned or raised ``result``."""
    if not isinstance(result, DkvError):
        return (1,)
    return (0, 1) if result.outcome is Outcome.UNKNOWN else (0,)


def of_effects(what: str, result: object, effects: int) -> str:
    """Judge a write that has taken effect so many times."""
    if effects in allowed_effects(result):
        return ""
    return f"{what} ended with {result!r}, but took effect {effects} times"


def of_counter(results: Mapping[int, object], total: int) -> str:
    """Judge the increments of a counter whose final value is ``total``.

    ``results`` has each call's sum or error by its amount, in the order of the calls. The amounts are different powers
    of ten, so each digit of a sum says how often one increment has taken effect.
    """
    acknowledged = []
    for amount, result in results.items():
        if objection := of_effects(f"the increment by {amount}", result, _digit(total, amount)):
            return objection
        if isinstance(result, int):
            acknowledged.append(amount)
            if result > total or any(_digit(result, each) != 1 for each in acknowledged):
                return f"the increment by {amount} returned {result}, and the counter ends at {total}"
    return ""


def of_scan(found: Sequence[str], lasting: Sequence[str], *, is_complete: bool) -> str:
    """Judge the keys that a scan has ``found``. The ``lasting`` ones existed all the time, and others may have."""
    for before, after in pairwise(found):
        if after <= before:
            return f"a scan returned {after!r} after {before!r}"
    due = lasting if is_complete else [key for key in lasting if found and key < found[-1]]
    return next((f"a scan skipped {key!r}" for key in due if key not in found), "")


def of_token(token: int, earlier: Sequence[int]) -> str:
    """Judge the fencing token of a block that begins after those with the ``earlier`` tokens."""
    if token in earlier:
        return f"two blocks got token {token}"
    if token < max(earlier, default=0):
        return f"a block got token {token} after another got {max(earlier)}"
    return ""


def overdue_s(call: OpenCall, now_s: float, repaired_s: float, *, has_had_faults: bool) -> float:
    """Return for how long a call has been open after both its timeout and the repair of its links.

    A call without a timeout is never overdue once the nodes have had a fault, since it may wait for them.
    """
    untimed_s = math.inf if has_had_faults else UNTIMED_S
    timeout_s = untimed_s if call.timeout_s is None else call.timeout_s
    return max(0.0, now_s - max(call.sent_s + timeout_s, repaired_s))


def _digit(number: int, power: int) -> int:
    return number // power % 10

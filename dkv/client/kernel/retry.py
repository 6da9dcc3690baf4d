"""How often a client tries again, and how long it pauses in between. Pure."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from dkv.client.requests import arguments
from dkv.errors import BadArgument

if TYPE_CHECKING:
    import random


@dataclass(frozen=True, slots=True)
class Retry:
    """The policy for retries. The default lasts longer than an election.

    ``max_attempts`` counts all requests of a call. Pauses have full jitter: they are uniform between 0 and ``base_s`` ·
    2ⁿ seconds, and at most ``max_s``.
    """

    max_attempts: int = 20
    base_s: float = 0.02
    max_s: float = 1.0

    def __post_init__(self) -> None:
        rule = "Retry needs at least one attempt, and 0 < base_s <= max_s"
        for name in ("max_attempts", "base_s", "max_s"):
            arguments.number(f"{rule}: {name}", getattr(self, name), "a finite number")
        if self.max_attempts < 1 or self.base_s > self.max_s:
            raise BadArgument(f"{rule}, not {self}.")

    def allows(self, attempts: int) -> bool:
        """Return whether another attempt may follow, after ``attempts`` were made."""
        return bool(attempts < self.max_attempts)  # Callers compiled with mypyc would reject a NumPy boolean.

    def pause_s(self, pauses: int, rng: random.Random) -> float:
        """Draw the length of the next pause, after ``pauses`` earlier ones."""
        return rng.uniform(0.0, min(self.max_s, self.base_s * 2 ** min(pauses, 30)))

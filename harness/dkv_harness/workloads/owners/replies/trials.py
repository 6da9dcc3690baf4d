"""A ``Trial`` is one run of a program by one client, in which one reply fails in one way. No I/O."""

import re
from collections import Counter
from collections.abc import Callable, Collection, Coroutine, Iterator, Mapping
from dataclasses import dataclass, replace
from enum import Enum, StrEnum, auto
from typing import Any, Self

from dkv.client import AsyncClient, Client
from dkv.notation import quoted
from dkv_harness.errors import UsageError

CLIENTS: Mapping[str, type[Client | AsyncClient]] = {"Client": Client, "AsyncClient": AsyncClient}
BRIEF_S = 0.3
"""The length of a fault that stays within every limit."""
BEYOND_S = 0.5
"""By how much a fault outlasts a limit. That leaves the cluster time to pass an expired lock on."""

_NAME = re.compile(r"[^/]+/[^/]+(/(?P<reply>[1-9]\d{0,3})/.+)?")


class Fate(StrEnum):
    """What happens to the reply."""

    CUT = "cut"
    """Half of it arrives, and its connection is closed."""
    LATE = "late"
    """The links hold it back with all that follows in either direction, and deliver everything at the repair."""
    LOST = "lost"
    """It and all later replies are lost. Requests take effect, and the repair resets the silent connections."""


@dataclass(frozen=True)
class Program:
    """A short use of a client. ``run`` takes a ``Bench``, and ``limits_s`` are the program's timeouts and TTLs."""

    name: str
    title: str
    run: Callable[[Any], Coroutine[Any, Any, None]]
    limits_s: tuple[float, ...]


@dataclass(frozen=True)
class Trial:
    """Replies are numbered from 1. With ``reply`` 0 the trial is *clean*: it has no fault, and counts the replies."""

    client: str
    program: Program
    reply: int = 0
    fate: Fate = Fate.CUT
    lasts_s: float = 0.0

    @staticmethod
    def named(name: str, programs: Mapping[str, Program]) -> Trial:
        """Return the trial that has this ``name``. Raises UsageError."""
        if found := _NAME.fullmatch(name):
            for clean in clean_trials(programs):
                for trial in clean.failing(int(found["reply"])) if found["reply"] else [clean]:
                    if trial.name == name:
                        return trial
        raise UsageError(
            f"no trial is called {quoted(name)}: copy the name from a violation's report, as in Client/set/1/lost/2s"
        )

    @property
    def name(self) -> str:
        clean = f"{self.client}/{self.program.name}"
        if not self.reply:
            return clean
        lasts = f"/{self.lasts_s:g}s" if self.lasts_s else ""
        return f"{clean}/{self.reply}/{self.fate}{lasts}"

    def __str__(self) -> str:
        lasts = f"for {self.lasts_s:g} s" if self.lasts_s else "in the middle"
        fault = f"reply {self.reply} was {self.fate} {lasts}" if self.reply else "no reply failed"
        return f"{self.client}, {self.program.title}: {fault}"

    def failing(self, reply: int) -> Iterator[Self]:
        """Yield a trial of the same program and client for each way in which the reply of this number can fail."""
        yield replace(self, reply=reply, fate=Fate.CUT, lasts_s=0.0)
        for fate in (Fate.LATE, Fate.LOST):
            for lasts_s in sorted({BRIEF_S, *(limit_s + BEYOND_S for limit_s in self.program.limits_s)}):
                yield replace(self, reply=reply, fate=fate, lasts_s=lasts_s)


class TrialEnd(Enum):
    """How far a trial has come. One that has begun counts as cancelled until it has run to its end."""

    NOT_BEGUN = auto()
    CANCELLED = auto()
    INCONCLUSIVE = auto()
    CONCLUSIVE = auto()


def counted_ends(ends: Collection[TrialEnd]) -> dict[str, int]:
    """Count trials for a verdict. A trial was *tried* if it has run to its end."""
    counts = Counter(ends)
    return {
        "planned": len(ends),
        "tried": counts[TrialEnd.CONCLUSIVE] + counts[TrialEnd.INCONCLUSIVE],
        "conclusive": counts[TrialEnd.CONCLUSIVE],
        "cancelled": counts[TrialEnd.CANCELLED],
    }


def clean_trials(programs: Mapping[str, Program]) -> list[Trial]:
    return [Trial(client, program) for program in programs.values() for client in CLIENTS]

"""A ``Crash`` is one entry of a sweep's agenda and a ``Finding`` its outcome; they give the checks and the table."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from enum import StrEnum
from statistics import median

import msgspec

from dkv_harness.errors import UsageError
from dkv_harness.faults.power import INSTALL, POINTS
from dkv_harness.history.records import Check, Validity

# Which crashes a sweep has: each point in each role, as a process dies and as its power fails; then fsync by fsync.
#
# Pure. A crash has a name, by which it is asked for again: ``append.before_commit@1/follower/power``.


KEYS = 4
"""Each crash has so many of its own: a key has a short history, and its name tells which crash it belongs to."""
FSYNC = "fsync"
LEADER, FOLLOWER = "leader", "follower"
KILL, POWER, TORN = "kill", "power", "torn"


@dataclass(frozen=True, slots=True)
class Crash:
    """At the ``kill_at``-th passage of ``point``, counted from when it is asked for. ``how``: KILL; POWER, which takes
    what was not flushed as well; or TORN, which leaves a part of that."""

    point: str
    kill_at: int
    role: str
    how: str

    @property
    def name(self) -> str:
        return f"{self.point}@{self.kill_at}/{self.role}/{self.how}"


def keys_of(crash: int) -> list[str]:
    """The keys in use around the crash of this number."""
    return [f"crash{crash}.{place}" for place in range(KEYS)]


def crash_of(key: str) -> int | None:
    """Whose key it is; None for one that belongs to no crash."""
    number = key.removeprefix("crash").partition(".")[0]
    return int(number) if key.startswith("crash") and number.isdecimal() else None


def agenda(points: Sequence[str], fsyncs: int, roles: Sequence[str], hows: Sequence[str]) -> list[Crash]:
    """Points in their order, in every role and way that they can have; fsyncs 1 to ``fsyncs``, which take turns with
    roles and ways, and are torn as well where power is lost. A snapshot is taken in by followers only."""
    ways = [(role, how) for how in hows for role in roles]
    named = [
        Crash(point, 1, role, how) for point in points for role, how in ways if role == FOLLOWER or point not in INSTALL
    ]
    turns = ways + [(role, TORN) for role in roles if POWER in hows]
    return named + [Crash(FSYNC, k, *turns[(k - 1) % len(turns)]) for k in range(1, fsyncs + 1)]


def left_out(points: Sequence[str], crashes: Sequence[Crash]) -> list[str]:
    """Points that were asked for and have no crash: none of the roles asked for comes there."""
    return [point for point in points if point not in {crash.point for crash in crashes}]


def chosen(words: str) -> tuple[str, ...]:
    """``all``, ``none``, or names with commas. Raises UsageError."""
    if words in ("all", "none"):
        return POINTS if words == "all" else ()
    names = tuple(word.strip() for word in words.split(","))
    for name in names:
        if name not in POINTS:
            raise UsageError(f"no point is called {name!r}: there are {', '.join(POINTS)}; fsyncs have --fsyncs")
    return names


def named(name: str) -> Crash:
    """The crash of this name. Raises UsageError."""
    place, _, rest = name.partition("/")
    point, _, kill_at = place.partition("@")
    role, _, how = rest.partition("/")
    known = point in (FSYNC, *POINTS) and role in (LEADER, FOLLOWER) and how in (KILL, POWER, TORN)
    if not known or not kill_at.isdecimal() or int(kill_at) < 1:
        example = Crash(FSYNC, 7, LEADER, POWER).name
        raise UsageError(f"no crash is called {name!r}: write it as a sweep does, {example}")
    if point in INSTALL and role == LEADER:
        raise UsageError(f"{name}: only followers install snapshots; write {FOLLOWER}")
    return Crash(point, int(kill_at), role, how)


REACHED, BACK = "every crash happened", "who died came back"
SHOWN_MAX = 5
COLUMNS = ("point", "crashes", "as leader", "as follower", "power lost", "back after", "at worst", "verdict")


class End(StrEnum):
    """How far a crash came: the node was not there in time; it died, and is not back; it is. Or something was violated
    before that could be seen."""

    NOT_REACHED = "not reached"
    NOT_BACK = "not back"
    BACK = "valid"
    BROKEN_OFF = "broken off"


VALIDITY = {End.BACK: Validity.VALID, End.NOT_BACK: Validity.INVALID}


class Finding(msgspec.Struct, frozen=True, kw_only=True):
    """``died_s``: from arming to its end. ``back_s``: from its start until every key was read at it. ``why``: of an end
    that is none of the good ones."""

    number: int
    crash: Crash
    began_s: float
    ended_s: float
    end: End = End.BROKEN_OFF
    node: str = ""
    died_s: float | None = None
    back_s: float | None = None
    why: str = ""

    @property
    def validity(self) -> Validity:
        """Of this crash alone, as far as the node itself goes."""
        return VALIDITY.get(self.end, Validity.UNKNOWN)


def checks(findings: Sequence[Finding], planned: int) -> list[Check]:
    """Whether all of it happened, and whether everybody came back. ``planned``: crashes that were asked for."""
    missed = [finding for finding in findings if finding.validity is Validity.UNKNOWN]
    stuck = [finding for finding in findings if finding.validity is Validity.INVALID]
    undone = planned - len(findings)
    told = [*_sentences(missed), *([f"{undone} were not begun"] if undone else [])]
    happened = Validity.UNKNOWN if told else Validity.VALID
    back = Validity.INVALID if stuck else Validity.VALID
    return [
        Check(name=BACK, validity=back, sentence="; ".join(_sentences(stuck))),
        Check(name=REACHED, validity=happened, sentence="; ".join(told), detail={"crashes": len(findings)}),
    ]


def _sentences(findings: Sequence[Finding]) -> list[str]:
    told = [f"{finding.crash.name}: {finding.why}" for finding in findings[:SHOWN_MAX]]
    return told + ([f"{len(findings) - SHOWN_MAX} more"] if len(findings) > SHOWN_MAX else [])


def culprit(check: Check, findings: Sequence[Finding]) -> Finding | None:
    """The crash that a violation belongs to: by its key, else by its time; the last one where neither tells."""
    number = crash_of(check.key) if check.key else None
    by_key = [finding for finding in findings if finding.number == number]
    by_time = [finding for finding in findings if check.time_s is not None and finding.began_s <= check.time_s]
    belongs = by_key or by_time or findings
    return belongs[-1] if belongs else None


def rows(findings: Iterable[Finding], guilty: Finding | None) -> list[tuple[str, ...]]:
    """One for each point, cells as of COLUMNS. ``guilty``: of a violation that clients or samples told of."""
    points: dict[str, list[Finding]] = {}
    for finding in findings:
        points.setdefault(finding.crash.point, []).append(finding)
    return [_row(point, of_point, guilty) for point, of_point in points.items()]


def _row(point: str, findings: Sequence[Finding], guilty: Finding | None) -> tuple[str, ...]:
    died = [finding for finding in findings if finding.died_s is not None]
    back = [finding.back_s for finding in died if finding.back_s is not None]
    name = point if point != FSYNC else f"{FSYNC} {_span([finding.crash.kill_at for finding in findings])}"
    roles = [finding.crash.role for finding in died]
    return (
        name,
        f"{len(died)} of {len(findings)}",
        str(roles.count("leader")),
        str(roles.count("follower")),
        str(sum(finding.crash.how != KILL for finding in died)),
        f"{median(back):.1f} s" if back else "–",
        f"{max(back):.1f} s" if back else "–",
        _worst(findings, guilty),
    )


def _span(places: Sequence[int]) -> str:
    return str(places[0]) if len(places) == 1 else f"{min(places)}–{max(places)}"


def _worst(findings: Sequence[Finding], guilty: Finding | None) -> str:
    """The worst of them, in a word."""
    if guilty in findings:
        return str(Validity.INVALID)
    return str(min((finding.end for finding in findings), key=list(End).index))


def line(finding: Finding, planned: int) -> str:
    """For whoever watches."""
    head = f"{finding.number:>{len(str(planned))}}/{planned}  {finding.crash.name}"
    died = "" if finding.died_s is None else f"  {finding.node} died after {finding.died_s:.2f} s"
    back = "" if finding.back_s is None else f", back after {finding.back_s:.1f} s"
    return head + died + back + (f"  {finding.end.upper()}: {finding.why}" if finding.why else "")

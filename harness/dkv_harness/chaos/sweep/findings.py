"""Defines a sweep's planned crashes (``Crash``) and their outcomes (``Finding``), and evaluates the outcomes.

A sweep first crashes a node at each *crash point* (a named place in dkv's code): as leader and as follower, by a kill
and by a power loss. Then it crashes a node at its first fsync, at its second, and so on. Each crash has a name by which
it can be repeated, such as ``append.before_commit@1/follower/power``. This module does no I/O.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from enum import StrEnum
from statistics import median

import msgspec

from dkv_harness.errors import UsageError
from dkv_harness.faults.kinds.power import INSTALL, POINTS
from dkv_harness.history.records import Check, Validity, declare_check

KEYS = 4
"""The number of keys that the clients use around each crash.

Each crash has its own keys, so a key's history is short, and its name identifies the crash.
"""
FSYNC = "fsync"
LEADER = "leader"
FOLLOWER = "follower"
KILL = "kill"
POWER = "power"
TORN = "torn"


@dataclass(frozen=True, slots=True)
class Crash:
    """One planned crash: a node in ``role`` dies when it passes the crash point ``point`` for the ``kill_at``-th time.

    The count starts when the point is enabled. ``how`` is KILL (the process dies), POWER (all unflushed data is lost
    too) or TORN (a part of the unflushed data is lost).
    """

    point: str
    kill_at: int
    role: str
    how: str

    @property
    def name(self) -> str:
        return f"{self.point}@{self.kill_at}/{self.role}/{self.how}"


def keys_of(crash: int) -> list[str]:
    """Return the keys that the clients use around the crash of this number."""
    return [f"crash{crash}.{place}" for place in range(KEYS)]


def crash_of(key: str) -> int | None:
    """Return the number of the crash to which a key belongs, or None."""
    number = key.removeprefix("crash").partition(".")[0]
    return int(number) if key.startswith("crash") and number.isdecimal() else None


def agenda(points: Sequence[str], fsyncs: int, roles: Sequence[str], hows: Sequence[str]) -> list[Crash]:
    """Return the crashes of a sweep, in order.

    First, each crash point is combined with every role and with every way to crash in ``hows``. The points in the
    installation of a snapshot are used only for followers.

    Then there is one crash at each of a node's first ``fsyncs`` fsyncs. These crashes cycle through the roles and the
    ways to crash. If ``hows`` has POWER, they also use TORN.
    """
    ways = [(role, how) for how in hows for role in roles]
    named = [
        Crash(point, 1, role, how) for point in points for role, how in ways if role == FOLLOWER or point not in INSTALL
    ]
    variants = ways + [(role, TORN) for role in roles if POWER in hows]
    return named + [Crash(FSYNC, k, *variants[(k - 1) % len(variants)]) for k in range(1, fsyncs + 1)]


def left_out(points: Sequence[str], crashes: Sequence[Crash]) -> list[str]:
    """Return the requested crash points that will not be tested, because no node in the requested roles
    reaches them.
    """
    return [point for point in points if point not in {crash.point for crash in crashes}]


def chosen(words: str) -> tuple[str, ...]:
    """Parse a list of crash points: ``all``, ``none``, or names with commas. Raises UsageError."""
    if words in ("all", "none"):
        return POINTS if words == "all" else ()
    names = tuple(word.strip() for word in words.split(","))
    for name in names:
        if name not in POINTS:
            raise UsageError(
                f"no crash point is called {name!r}: choose from {', '.join(POINTS)}. To crash at an fsync, use "
                "--fsyncs"
            )
    return names


def named(name: str) -> Crash:
    """Parse the name of a crash. Raises UsageError."""
    place, _, rest = name.partition("/")
    point, _, kill_at = place.partition("@")
    role, _, how = rest.partition("/")
    known = point in (FSYNC, *POINTS) and role in (LEADER, FOLLOWER) and how in (KILL, POWER, TORN)
    if not known or not kill_at.isdecimal() or int(kill_at) < 1:
        example = Crash(FSYNC, 7, LEADER, POWER).name
        raise UsageError(f"no crash is called {name!r}: write POINT@N/ROLE/HOW, such as {example}")
    if point in INSTALL and role == LEADER:
        raise UsageError(f"{name}: only followers install snapshots; write {FOLLOWER} instead of {LEADER}")
    return Crash(point, int(kill_at), role, how)


REACHED = declare_check("every crash happened", "a node crashed at each planned point")
BACK = declare_check("who died came back", "each node that crashed started again from its files")
SHOWN_MAX = 5
COLUMNS = ("point", "crashes", "as leader", "as follower", "power lost", "back after", "at worst", "verdict")


class End(StrEnum):
    """The outcome of a crash.

    - NOT_REACHED: the node did not reach its crash point in time.
    - NOT_BACK: the node died, and did not serve after its restart.
    - BACK: the node died, and serves again.
    - BROKEN_OFF: a violation ended the sweep during this crash.
    """

    NOT_REACHED = "not reached"
    NOT_BACK = "not back"
    BACK = "valid"
    BROKEN_OFF = "broken off"


VALIDITY = {End.BACK: Validity.VALID, End.NOT_BACK: Validity.INVALID}


class Finding(msgspec.Struct, frozen=True, kw_only=True):
    """The outcome of one crash.

    ``died_s`` is the time from arming the crash point to the node's death. ``back_s`` is the time from the restart
    until the node had served a read of every key. ``why`` explains any ``end`` other than BACK.
    """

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
        """The verdict on whether the node served again after its restart. The history is judged separately."""
        return VALIDITY.get(self.end, Validity.UNKNOWN)


def checks(findings: Sequence[Finding], planned: int) -> list[Check]:
    """Return two checks: that every crashed node served again, and that all ``planned`` crashes happened."""
    missed = [finding for finding in findings if finding.validity is Validity.UNKNOWN]
    stuck = [finding for finding in findings if finding.validity is Validity.INVALID]
    undone = planned - len(findings)
    shortfalls = [*_sentences(missed), *([f"{undone} were not begun"] if undone else [])]
    happened = Validity.UNKNOWN if shortfalls else Validity.VALID
    back = Validity.INVALID if stuck else Validity.VALID
    return [
        Check(name=BACK, validity=back, sentence="; ".join(_sentences(stuck))),
        Check(name=REACHED, validity=happened, sentence="; ".join(shortfalls), detail={"crashes": len(findings)}),
    ]


def _sentences(findings: Sequence[Finding]) -> list[str]:
    sentences = [f"{finding.crash.name}: {finding.why}" for finding in findings[:SHOWN_MAX]]
    return sentences + ([f"{len(findings) - SHOWN_MAX} more"] if len(findings) > SHOWN_MAX else [])


def culprit(check: Check, findings: Sequence[Finding]) -> Finding | None:
    """Return the crash that caused the violation ``check``, or None if there were no crashes.

    Each crash has its own keys, so the violation's key normally identifies it. Failing that, the violation's time is
    used, and failing that too, the last crash is returned.
    """
    number = crash_of(check.key) if check.key else None
    by_key = [finding for finding in findings if finding.number == number]
    by_time = [finding for finding in findings if check.time_s is not None and finding.began_s <= check.time_s]
    belongs = by_key or by_time or findings
    return belongs[-1] if belongs else None


def rows(findings: Iterable[Finding], guilty: Finding | None) -> list[tuple[str, ...]]:
    """Return the table's rows, one for each point. ``guilty`` is the crash that exposed a violation, if any."""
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
    """Return the worst outcome of these crashes, for the table."""
    if guilty in findings:
        return str(Validity.INVALID)
    return str(min((finding.end for finding in findings), key=list(End).index))


def line(finding: Finding, planned: int) -> str:
    """Format the progress line of one crash."""
    head = f"{finding.number:>{len(str(planned))}}/{planned}  {finding.crash.name}"
    died = "" if finding.died_s is None else f"  {finding.node} died after {finding.died_s:.2f} s"
    back = "" if finding.back_s is None else f", back after {finding.back_s:.1f} s"
    return head + died + back + (f"  {finding.end.upper()}: {finding.why}" if finding.why else "")

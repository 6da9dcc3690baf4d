"""One store without groups, which the cluster must look like. It shares no logic with the product."""

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from typing import NamedTuple

from dkv.kv.commands import ANY_REVISION, Code, Command, Op, Result, Row
from dkv.kv.structs import Compare, CompareTarget, Relation
from dkv.kv.transactions import transaction_of
from tests.sim.shards.rules import Broken, Rule


@dataclass(slots=True, eq=False)
class Version:
    """A key's value, or None and ``why`` it went. Its group gives it the ``revision``. It may expire from ``ends_at``
    on, in true time."""

    key: str
    value: str | None = None
    why: str = "set"
    revision: int | None = None
    ends_at: float | None = None
    moment: int = 0


class Expected(NamedTuple):
    """A result. Its revision is that of ``version``; ``value`` has all that are right."""

    code: Code
    found: bool | None
    version: Version | None = None
    value: Sequence[object] | None = None
    inner: list[Expected] | None = None

    def fits(self, result: Result, *, is_repeated: bool) -> bool:
        if result.code != self.code or self.found not in (None, result.found):
            return False
        if self.inner is not None:
            pairs = zip(self.inner, result.value, strict=True)
            return all(each.fits(told, is_repeated=is_repeated) for each, told in pairs)
        if self.version is not None and self.version.revision != result.revision:
            return False
        return self.value is None or result.value in self.value or (is_repeated and result.value is None)


@dataclass(slots=True, eq=False)
class Request:
    """``attempts``: those that were sent, and not answered with "not applied"."""

    commands: list[Command]
    began_at: float
    mark: int | None = None
    attempts: int = 0
    expected: list[Expected] | None = field(default=None, repr=False)
    epochs: list[int] = field(default_factory=list, repr=False)


class Model:
    """``moments`` are all states that it has had."""

    def __init__(self) -> None:
        self.state: dict[str, Version] = {}
        self.moments: list[dict[str, Version]] = [{}]
        self.versions: dict[str, list[Version]] = defaultdict(list)
        self._made: list[Version] = []

    @property
    def moment(self) -> int:
        return len(self.moments) - 1

    def run(self, request: Request) -> list[Version]:
        """All of it at one moment → what it has changed."""
        request.expected = [self._execute(command, request.began_at) for command in request.commands]
        return self._close()

    def expire(self, key: str) -> None:
        self._put(Version(key, why="expired"))
        self._close()

    def _close(self) -> list[Version]:
        made, self._made = self._made, []
        if made:
            self.moments.append(dict(self.state))
        return made

    def _put(self, version: Version) -> Version:
        version.moment = len(self.moments)
        self.state[version.key] = version
        if version.value is None:
            del self.state[version.key]
        self.versions[version.key].append(version)
        self._made.append(version)
        return version

    def _execute(self, command: Command, began_at: float) -> Expected:
        if command.op is Op.TXN:
            return self._transact(command, began_at)
        if command.op is Op.DELETE_PREFIX:
            gone = [version for key, version in self.state.items() if key.startswith(command.key)]
            for version in gone:
                self._put(Version(version.key, why="cleared"))
            # A key that expires while the groups finish may be counted or not.
            return Expected(Code.OK, None, value=range(sum(each.ends_at is None for each in gone), len(gone) + 1))
        old = self.state.get(command.key)
        ends_at = began_at + command.ttl_ms / 1000 if command.ttl_ms else None
        if command.cas not in (ANY_REVISION, old.revision if old else 0):
            return Expected(Code.CAS_MISMATCH, old is not None, old)
        if command.op is Op.SET:
            return Expected(Code.OK, old is not None, self._put(Version(command.key, command.value, ends_at=ends_at)))
        if old is None:
            return Expected(Code.NOT_FOUND, False)
        if command.op is Op.DELETE:
            return Expected(Code.OK, True, self._put(Version(command.key, why="deleted")))
        if command.op is Op.RENEW:
            old.ends_at = ends_at
            return Expected(Code.OK, True, old)
        return Expected(Code.OK, True, old, [old.value])

    def _transact(self, command: Command, began_at: float) -> Expected:
        transaction = transaction_of(command)
        failed = [place for place, compare in enumerate(transaction.compares) if not self._holds(compare)]
        branch = transaction.otherwise if failed else transaction.then
        if branch is None:
            version = self.state.get(transaction.compares[failed[0]].key)
            return Expected(Code.TXN_FAILED, version is not None, version, failed[:1])
        return Expected(Code.OK, not failed, inner=[self._execute(each, began_at) for each in branch])

    def _holds(self, compare: Compare) -> bool:
        version = self.state.get(compare.key) or Version(compare.key, revision=0)
        ours = version.value if compare.target is CompareTarget.VALUE else version.revision
        return (ours == compare.operand) == (compare.relation is Relation.EQUAL)

    def stood_between_writes(self, rows: dict[str, Row | None], first: int, last: int) -> bool:
        """A page may show the expiries of different groups in any order, while none of its keys is written."""
        writes = {each.moment for key in rows for each in self.versions[key] if each.why != "expired"}
        bounds = [first, *sorted(moment for moment in writes if first < moment <= last), last + 1]
        return any(
            all(any(is_same(state.get(key), row) for state in self.moments[begin:end]) for key, row in rows.items())
            for begin, end in pairwise(bounds)
        )

    def check_read(self, rows: dict[str, Row | None], first: int, last: int) -> None:
        """All of the rows stood at one of these moments."""
        moments = self.moments[first : last + 1]
        if any(all(is_same(state.get(key), row) for key, row in rows.items()) for state in moments):
            return
        stale = [key for key, row in rows.items() if not any(is_same(state.get(key), row) for state in moments)]
        if len(rows) == 1:
            raise Broken(Rule.FRESH, f"{rows} was read, though the key had {moments[0].get(stale[0])} before")
        raise Broken(Rule.CUT, f"no moment from {first} to {last} had {rows}; wrong at all of them: {stale}")


def is_same(version: Version | None, row: Row | None) -> bool:
    if version is None or row is None:
        return version is row
    return version.value == row.value and version.revision == row.revision

"""What must never happen, watched from above.

Election Safety, State Machine Safety, Leader Completeness as "acknowledged means on a majority of disks", Log Matching
as equal digests at equal indexes, linearizable reads, exactly once. The first violation ends a run, with a sentence.
"""

from dataclasses import dataclass, field

from msgspec.structs import replace

from dkv.kv.commands import Code, Command, Op, Result, Row, decode_batch, unmarked
from dkv.kv.structs import Page
from dkv.kv.transactions import transaction_of
from dkv.raft.contracts import NodeId


class Violation(AssertionError):
    """A promise that was broken."""


@dataclass(slots=True)
class Write:
    """An acknowledged one."""

    command: Command
    revision: int
    acknowledged_at: float


class Times:
    """Checks the invariant of ``dkv.kv.log_clock``: between two entries, the log's time never outruns real time."""

    ROUNDING_MS = 2

    def __init__(self) -> None:
        self._proposed_ms: dict[bytes, list[float]] = {}
        self._clock_ms = 0
        self._least_lead = (float("inf"), 0)
        """The least by which the state's clock was ahead of real time at any entry, and that entry's index."""

    def proposed(self, payload: bytes, now: float) -> None:
        self._proposed_ms.setdefault(payload, []).append(now * 1000)

    def committed(self, index: int, payload: bytes) -> None:
        """Call in the log's order. A payload that was proposed twice gets the benefit of the doubt."""
        self._clock_ms = max(self._clock_ms, decode_batch(payload).time_ms)
        if times_ms := self._proposed_ms.get(payload):
            lead_ms, since = self._least_lead
            if (gain_ms := self._clock_ms - times_ms[-1] - lead_ms) > self.ROUNDING_MS:
                raise Violation(f"from entry {since} to {index} the log's time gained {gain_ms:.0f} ms on real time")
            self._least_lead = min(self._least_lead, (self._clock_ms - times_ms[0], index))


@dataclass
class Truth:
    """Everything that the world has seen."""

    payloads: dict[int, bytes] = field(default_factory=dict)
    first_index: dict[str, int] = field(default_factory=dict)
    """Idempotency id → index of the entry in which its command first stood: the one that took effect."""
    leaders: dict[int, NodeId] = field(default_factory=dict)
    digests: dict[int, str] = field(default_factory=dict)
    writes: list[Write] = field(default_factory=list)
    rows: dict[str, dict[int, str]] = field(default_factory=dict)
    """key → revision → value, as the log has it."""
    branches: dict[str, list[str]] = field(default_factory=dict)
    """Idempotency id of a transaction → the keys that it wrote."""
    newest_acknowledged: dict[str, int] = field(default_factory=dict)
    newest_read: dict[str, int] = field(default_factory=dict)
    reads: int = 0
    times: Times = field(default_factory=Times)

    def applied(self, node: NodeId, index: int, payload: bytes, results: list[Result]) -> None:
        """State Machine Safety: one command an index, everywhere (Raft Figure 3)."""
        known = self.payloads.get(index)
        if known is not None:
            if known != payload:
                raise Violation(f"{node} applied something else at {index} than was applied there before")
            return
        self.payloads[index] = payload
        self.times.committed(index, payload)
        for command, result in zip(decode_batch(payload).commands, results, strict=True):
            if result.code is Code.MARK_EXPIRED:
                continue
            command = replace(command, id=unmarked(command.id))
            first = self.first_index.setdefault(command.id, index) if command.id else index
            if first != index and result.revision == index and command.op in (Op.SET, Op.TXN):
                raise Violation(f"{command.id} took effect at {first}, and again at {index}")
            if command.op is Op.TXN and result.revision == index and command.id not in self.branches:
                self._transacted(node, index, command, result)
            elif command.op is Op.SET and result.code is Code.OK and result.revision == index:
                self.rows.setdefault(command.key, {})[index] = command.value

    def _transacted(self, node: NodeId, index: int, command: Command, result: Result) -> None:
        """It ran the branch that the state before it asks for, and all of that."""
        transaction = transaction_of(command)
        holds = all(max(self.rows.get(each.key, {}), default=0) == each.operand for each in transaction.compares)
        if result.found is not holds:
            raise Violation(f"{node} ran the wrong branch of {command.id} at {index}: its comparisons were {holds}")
        branch = transaction.then if holds else transaction.otherwise or []
        self.branches[command.id] = [each.key for each in branch]
        for each in branch:
            self.rows.setdefault(each.key, {})[index] = each.value

    def leads(self, node: NodeId, term: int) -> None:
        """Election Safety: at most one leader a term."""
        if self.leaders.setdefault(term, node) != node:
            raise Violation(f"two leaders in term {term}: {self.leaders[term]} and {node}")

    def digest(self, node: NodeId, index: int, digest: str) -> None:
        """Equal index, equal state."""
        if self.digests.setdefault(index, digest) != digest:
            raise Violation(f"{node} has another state at {index} than another node had there")

    def acknowledged(self, command: Command, result: Result, now: float) -> None:
        """A client was told that its write is safe."""
        first = self.first_index.get(command.id)
        if first is None:
            raise Violation(f"{command.id} was acknowledged at {result.revision} and is in no log")
        if result.revision != first:
            raise Violation(f"{command.id} took effect at {first}, but was acknowledged at {result.revision}: twice?")
        self.writes.append(Write(command, result.revision, now))
        for key in self.branches.get(command.id, [command.key]):
            self.newest_acknowledged[key] = max(self.newest_acknowledged.get(key, 0), result.revision)

    def floor(self, key: str) -> int:
        """A read that begins now must see this revision or a later one."""
        return max(self.newest_acknowledged.get(key, 0), self.newest_read.get(key, 0))

    def page(self, node: NodeId, index: int, floors: dict[str, int], after: str, page: Page) -> None:
        """A page was read, of the state at ``index``: it has what the log says, neither more nor less, in order.

        ``floors``: what had to be seen when the scan began."""
        state: dict[str, Row] = {}
        for key, revisions in sorted((key, self.rows.get(key, {})) for key in floors):
            revision = max((revision for revision in revisions if revision <= index), default=0)
            if revision < floors[key]:
                raise Violation(f"stale page at {node}: {key} is at {revision} there, {floors[key]} was known before")
            if revision and key > after and (page.last is None or key <= page.last):
                state[key] = Row(revisions[revision], revision)
        if page.rows != list(state.items()):
            raise Violation(f"{node} gave a page that is not of the state at {index}: {page.rows}, not {state}")

    def read(self, node: NodeId, key: str, floor: int, revision: int, value: str | None) -> None:
        """A linearizable read was answered. Keys are only ever set here, so revisions tell the order."""
        self.reads += 1
        if revision < floor:
            raise Violation(f"stale read at {node}: {key} at revision {revision}, {floor} was known before it began")
        if revision and self.rows[key].get(revision) != value:
            raise Violation(
                f"{node} read {value!r} for {key} at {revision}, the log has {self.rows[key].get(revision)!r}"
            )
        self.newest_read[key] = max(self.newest_read.get(key, 0), revision)

"""The coordinator of two-phase commit, which applies a request to several Raft groups atomically.

The node that received the request coordinates it: it prepares the transaction in all groups, and then finishes it in
all. The first attempt sends the prepares concurrently, and does not wait for locked keys. If it finds keys locked, the
next attempt is *patient*: it prepares one group after another and waits for locks in each. The fixed order prevents
deadlocks. The first attempt is patient too if its keys were recently found locked.

The coordinator has no durable state. If it dies, the leader of any of the groups collects the votes and finishes the
transaction (``settle``). ``dkv.kv.sharded.votes`` decides from the votes whether to commit.
"""

import asyncio
from collections import defaultdict, deque
from collections.abc import AsyncIterator, Iterable, Iterator, Mapping
from contextlib import asynccontextmanager, contextmanager, suppress
from typing import Final, NamedTuple, cast

from dkv.directory import name_in
from dkv.errors import DkvError, LeadershipLost, Outcome, TooLarge
from dkv.kv.sharded.entries import Branch, Finish, Part, Placed, Prepare, Resolve, TxnId, Verdict, Vote, VoteKind
from dkv.kv.sharded.key_sets import KeySet
from dkv.kv.sharded.votes import verdict_of, without_values
from dkv.raft.contracts import GroupId
from dkv.sharding.routing import ATTEMPT_S, Routing
from dkv.sharding.rpc import Request
from dkv.sharding.tasks import Tasks, outcomes, successes, values
from dkv.sharding.writes import Writes
from dkv.store.contract import elsewhere

FORGET_MAX: Final = 1024
"""The maximum length of the coordinator's queue of finished transactions whose records one group may drop.

The queue is sent to the group in the ``forget`` field of the next ``Prepare``. If it overflows, the oldest transactions
are left out, and the group's leader later drops their records on its own.
"""
INQUIRY_S: Final = 0.5
"""The timeout for asking a coordinator whether it is still working on a transaction. Keys stay locked meanwhile."""
_AGAINST: Final = Vote(VoteKind.BLOCKED)


class Ended(NamedTuple):
    """The outcome of a transaction that was committed, now or by an earlier request with the same idempotency id."""

    verdict: Verdict
    placed: Placed


class _Ballot(NamedTuple):
    """The outcome of phase one.

    ``votes`` has the votes that were received, by group. ``refusal`` is the error of a group that certainly has not
    voted and never will.
    """

    txn: TxnId
    votes: dict[GroupId, Vote]
    refusal: DkvError | None
    verdict: Verdict


class StillAtWork(Request, frozen=True):
    """Asks a node whether it is still coordinating this transaction."""

    txn: TxnId


class Coordinator:
    """Coordinates this node's transactions, and finishes those that other nodes have abandoned.

    Transactions are numbered from ``first_number``, which should exceed all numbers that this node used before its
    restart. A number that is too low only costs a retry. The group refuses it and reports its *floor*, the highest of
    this node's numbers whose record it has dropped. Numbering then continues above the floor.
    """

    def __init__(self, routing: Routing, writes: Writes, tasks: Tasks, first_number: int) -> None:
        self._routing = routing
        self._writes = writes
        self._tasks = tasks
        self._number = first_number
        self._preparing: dict[int, None] = {}
        self._finished: dict[GroupId, deque[TxnId]] = defaultdict(lambda: deque(maxlen=FORGET_MAX))
        self._at_work: set[TxnId] = set()
        self._contention = Contention()
        routing.rpc.serve(StillAtWork, self._still_at_work)

    async def commit(self, parts: Mapping[GroupId, Part], deadline: float, *, is_patient: bool) -> Ended:
        """Make one attempt to commit. Raises ``SlotMoved`` if it certainly had no effect and another attempt may
        succeed.
        """
        clock = self._routing.clock
        contention = self._contention
        is_patient = is_patient or contention.is_likely(map(Part.key_set, parts.values()), clock.now())
        with self._attempt() as txn:
            ballot = await self._prepare(txn, parts, deadline, is_patient)
            if taken := [parts[group] for group, vote in ballot.votes.items() if vote.kind is VoteKind.BLOCKED]:
                contention.note(map(Part.key_set, taken), clock.now())
            return await self._conclude(ballot, deadline)

    async def _conclude(self, ballot: _Ballot, deadline: float) -> Ended:
        verdict = ballot.verdict
        if verdict.branch is Branch.NONE:
            self._release(ballot)
            if verdict.answer is None:
                raise ballot.refusal or elsewhere()
            return Ended(verdict, [])
        try:
            placed = await self._finish(ballot.txn, ballot.votes, verdict, deadline)
        except DkvError as error:
            self._settle_soon(ballot.txn, sorted(ballot.votes))
            if isinstance(error, TooLarge):
                raise
            raise _unknown() from error
        if placed is None:
            raise _unknown()
        self._forget(ballot)
        return Ended(verdict, placed)

    @asynccontextmanager
    async def read_lock(self, parts: Mapping[GroupId, Part], deadline: float) -> AsyncIterator[TxnId]:
        """Lock the parts' ``held_keys`` or ``held_prefix`` against writers during the ``with`` block.

        The groups release a read lock that is held for too long, so the caller has to check afterwards that the lock
        was not released.
        """
        with self._attempt() as txn:
            ballot = await self._prepare(txn, parts, deadline, is_patient=True)
            try:
                if ballot.verdict.branch is Branch.NONE:
                    raise ballot.refusal or elsewhere()
                yield txn
            finally:
                self._release(ballot)

    @contextmanager
    def _attempt(self) -> Iterator[TxnId]:
        self._number += 1
        txn = TxnId(name_in(self._routing.me), self._number, self._routing.rpc.life)
        self._at_work.add(txn)
        try:
            yield txn
        finally:
            self._at_work.remove(txn)

    # ---- recovery

    async def is_still_coordinated(self, txn: TxnId) -> bool:
        """Whether the transaction's coordinator says that it is still working on it."""
        routing = self._routing
        for member in routing.directory.named(txn.node):
            with suppress(DkvError):
                return await routing.rpc.ask(member.identity, StillAtWork(txn), bool, routing.clock.now() + INQUIRY_S)
        return False

    async def _still_at_work(self, request: StillAtWork, deadline: float) -> bool:
        return request.txn in self._at_work

    async def settle(self, txn: TxnId, groups: list[GroupId], deadline: float) -> None:
        """Finish a transaction in all of its groups, by collecting their votes. Any node may have begun the
        transaction.

        If one group has voted to abort, the keys are unlocked in all groups that answer, even if others are
        unreachable.
        """
        resolve = Resolve(txn, groups)
        ends = await outcomes(
            {group: self._writes.step(group, resolve, Vote, deadline - ATTEMPT_S) for group in groups}
        )
        votes: dict[GroupId, Vote] = successes(ends)
        if len(votes) == len(groups) or any(vote.kind is not VoteKind.READY for vote in votes.values()):
            await self._finish(txn, votes, verdict_of(votes.values()), deadline)
        values(ends)

    # ---- the two phases

    async def _prepare(self, txn: TxnId, parts: Mapping[GroupId, Part], deadline: float, is_patient: bool) -> _Ballot:
        groups = sorted(parts)
        self._preparing[txn.number] = None
        ends: dict[GroupId, Vote | DkvError] = {}
        try:
            for wave in [[group] for group in groups] if is_patient else [groups]:
                steps = {
                    group: Prepare(txn, groups, parts[group], is_patient, self._to_forget(group)) for group in wave
                }
                ends |= await outcomes({group: self._vote(group, step, deadline) for group, step in steps.items()})
                if not all(isinstance(end, Vote) and end.kind is VoteKind.READY for end in ends.values()):
                    break
        except asyncio.CancelledError:
            self._settle_soon(txn, groups)
            raise
        finally:
            del self._preparing[txn.number]
        votes: dict[GroupId, Vote] = successes(ends)
        self._number = max([self._number, *(vote.floor for vote in votes.values())])
        errors = [end for end in ends.values() if isinstance(end, DkvError)]
        refusal = next((error for error in errors if error.outcome is Outcome.NOT_APPLIED), None)
        may_commit = len(ends) == len(groups) and all(vote.kind is VoteKind.READY for vote in votes.values())
        if any(error.outcome is Outcome.UNKNOWN for error in errors):
            self._settle_soon(txn, groups)
        if errors and refusal is None and may_commit and not parts[groups[0]].is_hold:
            raise errors[0]
        return _Ballot(txn, votes, refusal, verdict_of([votes.get(group, _AGAINST) for group in groups]))

    async def _vote(self, group: GroupId, step: Prepare, deadline: float) -> Vote:
        try:
            return cast(Vote, await self._writes.step(group, step, Vote, deadline))
        except DkvError as error:
            if error.outcome is Outcome.NOT_APPLIED:
                raise
        with suppress(DkvError):
            vote = cast(Vote, await self._writes.step(group, Resolve(step.txn, step.groups), Vote, deadline))
            if vote.kind is not VoteKind.FORGOTTEN:
                return vote
        raise _unknown()

    async def _finish(
        self, txn: TxnId, votes: Mapping[GroupId, Vote], verdict: Verdict, deadline: float
    ) -> Placed | None:
        """Send ``Finish`` to the groups that voted to commit the transaction, and return their results.

        One group, the *anchor*, stores the whole answer under the request's idempotency id. It is finished last,
        because it needs the other groups' results.

        Returns None if a group has already dropped its results. That happens only after all groups, including the
        anchor, have finished the transaction.
        """
        ready = [group for group, vote in votes.items() if vote.kind is VoteKind.READY]
        last = [group for group in ready if votes[group].is_anchor and verdict.branch is not Branch.NONE]
        placed: Placed = []
        for wave in ([group for group in ready if group not in last], last):
            step = Finish(txn, verdict, without_values(placed))
            ends = await outcomes({group: self._writes.step(group, step, _RESULTS, deadline) for group in wave})
            for results in values(ends).values():
                if results is None:
                    return None
                placed = placed + results
        return placed

    def _settle_soon(self, txn: TxnId, groups: list[GroupId]) -> None:
        """Finish a transaction in the background, instead of waiting for the groups' leaders to find it abandoned.

        Otherwise its keys would stay locked until the requests that wait for them time out too. Those requests would
        leave even more keys locked.
        """
        self._tasks.spawn(self.settle(txn, groups, self._routing.clock.now() + 3 * ATTEMPT_S))

    def _release(self, ballot: _Ballot) -> None:
        """Abort a transaction in the background. This has its own deadline, since the request may have no time left."""

        async def release() -> None:
            await self._finish(
                ballot.txn, ballot.votes, Verdict(Branch.NONE), self._routing.clock.now() + 2 * ATTEMPT_S
            )
            self._forget(ballot)

        self._tasks.spawn(release())

    def _forget(self, ballot: _Ballot) -> None:
        for group in ballot.votes:
            self._finished[group].append(ballot.txn)

    def _to_forget(self, group: GroupId) -> list[TxnId]:
        """Dequeue and return the finished transactions whose records the group may drop now.

        A transaction stays in the queue while an older one is still preparing. Once a group has dropped a record, it
        refuses all transaction numbers up to that one, and so it would refuse the older transaction.
        """
        finished = self._finished[group]
        oldest = next(iter(self._preparing))
        txns = []
        while finished and finished[0].number < oldest:
            txns.append(finished.popleft())
        return txns


_RESULTS: Final = Placed | None


def _unknown() -> LeadershipLost:
    return LeadershipLost(
        "One of the request's groups did not answer in time. It takes effect in all of them or in none; send it "
        "again with the same id, or read the keys.",
        retry_after_s=0.1,
    )


REMEMBERED_S: Final = 1.0
"""How long the set of recently locked keys is kept. It is cleared this long after its first key was added.

The next request for such a key then shows whether the contention is over.
"""
NAMES_MAX: Final = 4096
"""The approximate maximum size of the set of recently locked keys and prefixes. It holds four full-size batches."""


class Contention:
    """The keys that this node's transactions have recently found locked. ``now`` is monotonic time in seconds.

    A transaction normally prepares in all its groups at once, and aborts if a key is locked. That failure costs each
    group two log entries, and meanwhile blocks other requests from the transaction's other keys. So a transaction on a
    key in this set skips that attempt. It prepares one group after another, and waits for the locks. This only affects
    speed, never correctness.
    """

    def __init__(self) -> None:
        self._names: set[str] = set()
        self._since = 0.0

    def note(self, key_sets: Iterable[KeySet], now: float) -> None:
        """Remember all keys of these sets as contended, because at least one key in each set was found locked."""
        self._forget(now)
        if not self._names:
            self._since = now
        for key_set in key_sets:
            if len(self._names) < NAMES_MAX:
                self._names |= _names_in(key_set)

    def is_likely(self, key_sets: Iterable[KeySet], now: float) -> bool:
        self._forget(now)
        return bool(self._names) and any(not self._names.isdisjoint(_names_in(each)) for each in key_sets)

    def _forget(self, now: float) -> None:
        if not 0 <= now - self._since < REMEMBERED_S:
            self._names.clear()


def _names_in(key_set: KeySet) -> frozenset[str]:
    return key_set.keys if key_set.prefix is None else frozenset((key_set.prefix,))

"""Divides a request among Raft groups, and combines their votes and results.

The coordinator of a two-phase commit calls these functions, and so does any node that finishes an abandoned
transaction. A transaction over several groups is committed as soon as all of them have voted for it. There is no
separate commit decision. The outcome is computed from the votes, so every node that collects them gets the same
outcome.
"""

from collections import defaultdict
from collections.abc import Callable, Collection, Sequence
from operator import itemgetter

from msgspec.structs import replace

from dkv.kv.commands import Code, Command, Op, Result, note_of, text_of, with_note
from dkv.kv.idempotency import fingerprint
from dkv.kv.sharded.entries import Anchor, Branch, Part, Placed, Verdict, Vote, VoteKind
from dkv.kv.sharded.key_sets import anchor_slot
from dkv.kv.structs import Transaction
from dkv.kv.transactions import transaction_of
from dkv.kv.versions.notes import inheriting
from dkv.slots import HOME, SLOTS, slot_of


def divide(commands: Sequence[Command], owner: Callable[[int], int], groups: Collection[int]) -> dict[int, Part]:
    """Divide a request among the Raft groups that own its keys, and return each group's ``Part`` by group id.

    ``owner`` maps a slot (hash class of keys) to its group. ``groups`` lists all groups that may hold keys, and is
    needed for a prefix deletion.
    """
    first = commands[0]
    if first.op is Op.DELETE_PREFIX:
        deletion = with_note(replace(first, id=""), note_of(first))
        parts = {group: Part(then=[(0, deletion)]) for group in (HOME, *groups)}
        keeper = HOME
    elif first.op is Op.TXN:
        parts = _by_keys(_noted_transaction(first), owner)
        keeper = owner(anchor_slot(first))
    else:
        return _by_keys(Transaction([], list(commands)), owner)  # Each command of a batch has its own id.
    if text_of(first.id):
        parts[keeper] = replace(parts[keeper], anchor=Anchor(first.id, slotted_fingerprint(first)))
    return parts


def _noted_transaction(command: Command) -> Transaction:
    """Decode a transaction. Its commands will run on their own, so each gets its part of the transaction's note."""
    transaction = transaction_of(command)
    note = note_of(command)
    if note is None:
        return transaction
    then = [inheriting(each, note) for each in transaction.then]
    otherwise = transaction.otherwise and [inheriting(each, note) for each in transaction.otherwise]
    return Transaction(transaction.compares, then, otherwise)


def _by_keys(transaction: Transaction, owner: Callable[[int], int]) -> dict[int, Part]:
    parts: dict[int, Part] = defaultdict(lambda: Part(otherwise=None if transaction.otherwise is None else []))
    for place, compare in enumerate(transaction.compares):
        parts[owner(slot_of(compare.key))].compares.append((place, compare))
    for place, command in enumerate(transaction.then):
        parts[owner(slot_of(command.key))].then.append((place, command))
    for place, command in enumerate(transaction.otherwise or ()):
        otherwise = parts[owner(slot_of(command.key))].otherwise
        assert otherwise is not None, "the transaction has an else branch, but this part has none"
        otherwise.append((place, command))
    return dict(parts)


def slotted_fingerprint(command: Command) -> bytes:
    """Return the hash that is stored with a command's idempotency id in a sharded cluster.

    It is the command's ``fingerprint``, followed by one byte with the slot to which the id is assigned
    (``anchor_slot``). When a slot moves to another Raft group, this byte identifies the ids that must move with it.
    """
    return fingerprint(command) + bytes((anchor_slot(command),))


def verdict_of(votes: Collection[Vote]) -> Verdict:
    """Compute the outcome of a two-phase commit from the groups' votes.

    ``votes`` must include the vote of every group, or else at least one vote to abort.
    """
    if any(vote.kind is not VoteKind.READY for vote in votes):
        return Verdict(Branch.NONE)
    if results := [vote.earlier for vote in votes if vote.earlier is not None]:
        # The stored result of a retried prefix deletion comes before another group's refusal to record it again.
        return Verdict(Branch.NONE, min(results, key=lambda result: result.code is Code.TOO_LARGE))
    covered = [vote.slots for vote in votes if vote.slots is not None]
    if covered and sum(covered) != SLOTS:
        return Verdict(Branch.NONE)
    if covered:
        return Verdict(Branch.THEN, cleared=1 + max(vote.cleared for vote in votes))
    failures = [vote.failure for vote in votes if vote.failure is not None]
    if not failures:
        return Verdict(Branch.THEN)
    is_final = any(vote.is_final for vote in votes)
    return Verdict(Branch.OTHERWISE, min(failures, key=lambda failure: int(failure.value)) if is_final else None)


def in_order(placed: Placed) -> list[Result]:
    return [result for _, result in sorted(placed, key=itemgetter(0))]


def without_values(placed: Placed) -> Placed:
    """Return a copy of a transaction's results with the read values removed. Counts of deleted keys are kept.

    The copy is sent to the Raft group that stores the result under the transaction's idempotency id. Stored results
    never include read values, and sending them might exceed the size limit of a log entry.
    """
    return [(place, each if isinstance(each.value, int) else replace(each, value="")) for place, each in placed]


def combined_result(verdict: Verdict, placed: Placed, *, clears: bool) -> Result:
    """Combine the results from several Raft groups into one result for a transaction or a prefix deletion.

    The combined result has the same form as in an unsharded cluster.
    """
    if verdict.answer is not None:
        return verdict.answer
    results = in_order(placed)
    revision = max((result.revision for result in results), default=0)
    if clears:
        count = sum(result.value for result in results)
        return Result(Code.OK, revision, count > 0, count)
    return Result(Code.OK, revision, verdict.branch is Branch.THEN, results)

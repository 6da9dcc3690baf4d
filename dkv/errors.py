"""The errors that a user of dkv can meet, and the exit codes of its commands.

An error's ``outcome`` says whether the operation may have happened. ``not_applied`` means that it certainly had no
effect (Jepsen's ``fail``). ``unknown`` means that it may take effect, now or later (Jepsen's ``info``).

Each error is defined only here, and nodes, clients and the OpenAPI document all use these classes. The first paragraph
of a class's docstring becomes its description in the OpenAPI document. ``dkv.protocol.error_body`` converts errors to
and from JSON.
"""

import os
import sys
from collections.abc import Mapping
from dataclasses import dataclass
from enum import IntEnum, StrEnum
from typing import Any, ClassVar, NoReturn, Self
lazy import traceback


class Outcome(StrEnum):
    """Whether a failed operation may have taken effect."""

    NOT_APPLIED = "not_applied"
    UNKNOWN = "unknown"


@dataclass(frozen=True, slots=True)
class LeaderHint:
    """Where the leader is, as far as the answering node knows: its name and its REST address (``host:port``)."""

    id: str
    rest: str


class DkvError(Exception):
    """The base class of the errors that an operation can end with.

    ``message`` tells a person what happened, what it means for the data, and what to do. ``outcome`` and ``retryable``
    default to the class's own. ``retry_after_s`` is a hint for ``Retry-After``. ``leader`` goes into the response's
    body if it is known.
    """

    code: str = "INTERNAL"
    status: int = 500
    retryable: bool = False
    default_outcome: ClassVar[Outcome] = Outcome.NOT_APPLIED
    fields: ClassVar[Mapping[str, Any]] = {}
    """The names and types of the ``details`` that this error may have."""
    is_final: ClassVar[bool] = False
    """Whether this error is the result of applying a command, as a failed ``cas`` is.

    The cluster stores such a result under the command's idempotency id, and returns it to every retry. So the error is
    the command's definite outcome, even if an earlier attempt got no answer.
    """
    is_of_change: ClassVar[bool] = False
    """Whether this error is caused by an election, a leadership transfer or a restart.

    A retry at another node will then soon succeed.
    """
    request_id: str | None = None
    """The id by which the request can be found in the log of the node that answered. Set only by clients."""
    floor: int | None = None
    """Only for ``MarkExpired``, and only on nodes: a lower bound for the replacement *mark*.

    A mark is the cluster timestamp that accompanies an idempotency id. The new mark that the node puts into its reply
    must be greater than this value.
    """

    def __init__(
        self,
        message: str,
        *,
        outcome: Outcome | None = None,
        leader: LeaderHint | None = None,
        retry_after_s: float | None = None,
        retryable: bool | None = None,
    ) -> None:
        super().__init__(message)
        if retryable is not None:
            self.retryable = retryable
        self.message = message
        self.outcome = outcome if outcome is not None else self.default_outcome
        self.leader = leader
        self.retry_after_s = retry_after_s
        self.details: dict[str, Any] = {}
        """More fields of the JSON body, such as a CAS mismatch's current ``revision`` or a batch's ``replies``."""
        self.node: str | None = None
        """Set by clients only: the address (``host:port``) of the last node that answered, or failed to."""


class InternalError(DkvError):
    """A bug in dkv. Whether the operation took effect is unknown."""

    code = "INTERNAL"
    default_outcome = Outcome.UNKNOWN


class BadRequest(DkvError):
    """The request is invalid. Sending it again unchanged will fail again."""

    code = "BAD_REQUEST"
    status = 400
    fields: ClassVar = {"encoding": str}


class BadArgument(BadRequest, TypeError, ValueError):
    """An argument that no node would accept, so nothing was sent. Raised by clients only.

    It is also a ``TypeError`` and a ``ValueError``, for callers that expect Python's own errors.
    """


class Unauthorized(DkvError):
    """The request has no token, or one that the cluster does not know."""

    code = "UNAUTHORIZED"
    status = 401


class Forbidden(DkvError):
    """The access token is valid, but does not allow this request."""

    code = "FORBIDDEN"
    status = 403


class TlsRequired(DkvError):
    """The request came without TLS to a node that serves HTTPS only."""

    code = "TLS_REQUIRED"
    status = 400


class WrongCluster(DkvError):
    """The node belongs to another cluster than the one that this client has used so far."""

    code = "WRONG_CLUSTER"
    status = 421
    retryable = True


class ClusterReplaced(WrongCluster, BadRequest):
    """A different cluster now answers at the watched cluster's address. Raised by watches only.

    Nodes refuse such a watch with ``WrongCluster`` or ``BadRequest``. This class derives from both, so a handler for
    either catches it.
    """

    retryable = False


class RouteNotFound(DkvError):
    """No resource has this path."""

    code = "ROUTE_NOT_FOUND"
    status = 404


class KeyNotFound(DkvError):
    """The key does not exist. This is a normal answer, not a failure of the store."""

    code = "KEY_NOT_FOUND"
    status = 404
    is_final = True


class MethodNotAllowed(DkvError):
    """The resource exists but does not have this method."""

    code = "METHOD_NOT_ALLOWED"
    status = 405


class SlowRequest(DkvError):
    """The request's body did not arrive in time, so nothing was done with it."""

    code = "REQUEST_TIMEOUT"
    status = 408
    retryable = True


class CasMismatch(DkvError):
    """The key's revision differs from the one that the caller named."""

    code = "CAS_MISMATCH"
    status = 409
    is_final = True
    fields: ClassVar = {"revision": int}


class TxnFailed(DkvError):
    """A comparison of a transaction without an ``else`` does not hold."""

    code = "TXN_FAILED"
    status = 409
    is_final = True
    fields: ClassVar = {"failed": int, "key": str, "revision": int}


class NotAnInteger(DkvError):
    """The key to increment has a value that is no signed 64-bit integer in decimal text."""

    code = "NOT_AN_INTEGER"
    status = 409
    is_final = True
    fields: ClassVar = {"revision": int}


class OutOfRange(DkvError):
    """The sum of an increment would be beyond its ``min`` or ``max``, or beyond 64 bits."""

    code = "OUT_OF_RANGE"
    status = 409
    is_final = True
    fields: ClassVar = {"revision": int}


class WaitTimeout(DkvError):
    """The key did not reach the awaited state in time. This is a normal answer, not a failure of the store."""

    code = "WAIT_TIMEOUT"
    status = 409
    fields: ClassVar = {"revision": int}


class Locked(DkvError):
    """The lock is held by another owner, so the caller did not get it."""

    code = "LOCKED"
    status = 409
    is_final = True
    fields: ClassVar = {"holder": dict[str, Any], "waiting": int, "place": int}


class LockLost(DkvError):
    """The caller no longer holds the lock: it expired before it could be renewed, or it was released."""

    code = "LOCK_LOST"
    status = 409
    is_final = True


class MembershipRefused(DkvError):
    """A change of the cluster's members is refused, because it is unsafe or another change is in progress."""

    code = "MEMBERSHIP_REFUSED"
    status = 409


class Compacted(DkvError):
    """The node no longer has the data that a token refers to: the changes since a watch's token, or a scan's
    snapshot.
    """

    code = "COMPACTED"
    status = 410
    fields: ClassVar = {"oldest": str}


class MarkExpired(DkvError):
    """The call is too old to be retried safely: since it began, the cluster has forgotten some idempotency ids. This
    attempt was not applied, and it is unknown whether an earlier attempt was. The Python clients raise
    ``UnknownOutcome`` instead of this error.
    """

    code = "MARK_EXPIRED"
    status = 410
    fields: ClassVar = {"mark": int, "reach_s": float}
    default_outcome = Outcome.UNKNOWN


class AnswerLost(DkvError):
    """A retried batch cannot be given its original answer, because a key that it read has changed since the first
    attempt. The batch's writes took effect exactly once.
    """

    code = "ANSWER_LOST"
    status = 410
    is_final = True
    fields: ClassVar = {"revision": int}


class PreconditionFailed(DkvError):
    """The key does not satisfy the condition in an ``If-Match`` or ``If-None-Match`` header."""

    code = "PRECONDITION_FAILED"
    status = 412
    is_final = True
    fields: ClassVar = {"revision": int}


class TooLarge(DkvError):
    """A key, value or body beyond its limit."""

    code = "TOO_LARGE"
    status = 413


class IdReused(DkvError):
    """An idempotency id that was used before for another command."""

    code = "ID_REUSED"
    status = 422


class Busy(DkvError):
    """This node's queue is full. The request may succeed at another node, or at this node a little later."""

    code = "BUSY"
    status = 429
    retryable = True
    fields: ClassVar = {"waiting": int}


class NotLeader(DkvError):
    """This node is not the leader, and the request must go to the leader. ``leader`` says where that is."""

    code = "NOT_LEADER"
    status = 307
    retryable = True
    is_of_change = True
    group = 1
    """Set by nodes only: the Raft group whose leader is meant."""


class HistoryElsewhere(DkvError):
    """This node no longer has the changes from which a watch is to resume, but the node ``node`` has them."""

    code = "HISTORY_ELSEWHERE"
    status = 307
    retryable = True
    fields: ClassVar = {"node": dict[str, str]}


class Unimplemented(DkvError):
    """The request uses a feature of HTTP that dkv does not support."""

    code = "NOT_IMPLEMENTED"
    status = 501


class UpgradePending(DkvError):
    """The request needs a feature that some member's version lacks. Upgrade all members first."""

    code = "UPGRADE_PENDING"
    status = 501


class NoLeader(DkvError):
    """This node knows of no leader at the moment: an election is running, or there is no quorum."""

    code = "NO_LEADER"
    status = 503
    retryable = True
    is_of_change = True


class SlotMoved(DkvError):
    """The key is being moved to another Raft group, or is locked by a transaction over several groups."""

    code = "SLOT_MOVED"
    status = 503
    retryable = True


class Misdirected(DkvError):
    """A pipelined request named a Raft group that cannot serve it without a wait. Send it again on a connection of its
    own.
    """

    code = "MISDIRECTED"
    status = 421
    retryable = True


class ShuttingDown(DkvError):
    """This node is about to stop. Send the request to another node."""

    code = "SHUTTING_DOWN"
    status = 503
    retryable = True
    is_of_change = True


class NotReady(DkvError):
    """This node is running, but cannot serve the request at the moment. ``/readyz`` also returns this error if one of
    its checks fails.
    """

    code = "NOT_READY"
    status = 503
    retryable = True
    is_of_change = True
    fields: ClassVar = {"checks": dict[str, str]}


class LeadershipLost(DkvError):
    """The leader that had accepted the operation was deposed before it knew the outcome."""

    code = "LEADERSHIP_LOST"
    status = 503
    retryable = True
    is_of_change = True
    default_outcome = Outcome.UNKNOWN


class Timeout(DkvError):
    """The deadline passed before the operation had finished."""

    code = "TIMEOUT"
    status = 504
    retryable = True
    default_outcome = Outcome.UNKNOWN


class NoSpace(DkvError):
    """The node's disk or the store's memory is full. Reads are still served, and writes are refused until there is free
    space.
    """

    code = "NO_SPACE"
    status = 507
    retryable = True


class UnknownOutcome(DkvError):
    """Raised by clients only: the connection ended, or the deadline passed, after the request had been sent."""

    code = "UNKNOWN_OUTCOME"
    status = 0
    retryable = False
    default_outcome = Outcome.UNKNOWN


class Unreachable(DkvError):
    """Raised by clients only: no node could be reached to accept the request, so nothing was sent."""

    code = "UNREACHABLE"
    status = 0
    retryable = True


class ClientClosed(DkvError):
    """Raised by clients only: the client was closed while this call waited for a key or a lock."""

    code = "CLIENT_CLOSED"
    status = 0


class FatalError(Exception):
    """An internal invariant is broken, or the disk has broken its guarantees. The process must end, not continue."""


class ForeignFiles(FatalError):
    """A running node's data directory, or a file in it, was moved, deleted or replaced after the node had opened it.

    The error's message tells the operator what to do.
    """


class StartupError(Exception):
    """The node cannot start, as with wrong flags, a port in use or another node's data directory.

    It is reported in one line, with exit code 2.
    """


def _tree(root: type[DkvError]) -> dict[str, type[DkvError]]:
    found = {root.code: root} if "code" in vars(root) else {}  # A class that inherits its code is not listed for it.
    for child in root.__subclasses__():
        found.update(_tree(child))
    return found


BY_CODE: dict[str, type[DkvError]] = _tree(DkvError)
"""``code`` → class, for clients that turn a reply back into an exception."""


# ---- Exit codes
# Scripts rely on the numbers: new ones may be added, but none may change its meaning. A test checks the help texts and
# the manual against these tables.


class ExitCode(IntEnum):
    """The base class for the exit codes of one command. Each member has a ``meaning`` of a few words."""

    meaning: str

    def __new__(cls, code: int, meaning: str) -> Self:
        member = int.__new__(cls, code)
        member._value_ = code
        member.meaning = meaning
        return member


class NodeExit(ExitCode):
    """The exit codes of ``dkv serve``.

    ``BROKEN`` is 70, EX_SOFTWARE of sysexits.h, so that a broken invariant can be told from a crash or a refusal to
    start.
    """

    STOPPED = 0, "told to stop, or no longer a member"
    REFUSED = 2, "it cannot start"
    BROKEN = 70, "a broken invariant, or a disk error"
    INTERRUPTED = 130, "interrupted before it served, or twice"


class ClientExit(ExitCode):
    """The exit codes of the client commands, which send requests to a node."""

    DONE = 0, "done"
    REFUSED = 1, "not found or refused"
    USAGE = 2, "wrong usage"
    UNKNOWN = 3, "outcome unknown"
    UNREACHABLE = 4, "no node could serve"
    UNWRITTEN = 5, "answer not written"
    INTERRUPTED = 130, "interrupted, nothing changed"


class VerbExit(ExitCode):
    """The exit codes of the test harness's commands that act on a cluster.

    A usage error is 64, EX_USAGE of sysexits.h. click's usual code 2 is not available, because the harness uses 2 for
    an unknown outcome or verdict.
    """

    DONE = 0, "done"
    REFUSED = 1, "refused or failed"
    UNKNOWN = 2, "outcome unknown"
    USAGE = 64, "wrong usage"
    INTERRUPTED = 130, "interrupted"


class VerdictExit(ExitCode):
    """The exit codes of the commands that check a system's correctness.

    Invariant: the code is 1 if and only if the check has found incorrect behaviour.
    """

    VALID = 0, "valid"
    INVALID = 1, "invalid"
    UNKNOWN = 2, "unknown"
    TROUBLE = 3, "the testbed itself failed"
    USAGE = 64, "wrong usage"
    INTERRUPTED = 130, "interrupted"


class DoctorExit(ExitCode):
    """The exit codes of ``dkv-harness doctor``, which checks which faults this machine supports."""

    ABLE = 0, "every kind of fault works, or a substitute does"
    UNABLE = 1, "some kind is not available"
    TROUBLE = 3, "no cluster could be started"
    USAGE = 64, "wrong usage"
    INTERRUPTED = 130, "interrupted"


class BenchExit(ExitCode):
    """The exit codes of the benchmarks. Results measured before an error or Ctrl-C are kept."""

    DONE = 0, "done"
    SLOWER = 1, "slower than --tolerance allows"
    UNDECIDED = 2, "inconclusive with --tolerance"
    TROUBLE = 3, "error"
    USAGE = 64, "wrong usage"
    INTERRUPTED = 130, "interrupted"


class LoadtestsExit(ExitCode):
    """The exit codes of ``dkv-harness loadtests``."""

    DONE = 0, "done"
    TROUBLE = 3, "error"
    USAGE = 64, "wrong usage"
    INTERRUPTED = 130, "interrupted"


class MeasureExit(ExitCode):
    """The exit codes of ``dkv-harness measure``. What was measured before a failure or Ctrl-C is kept."""

    DONE = 0, "every value was measured"
    FAILED = 1, "a value failed, or with --tolerance was slower"
    UNDECIDED = 2, "inconclusive with --tolerance"
    TROUBLE = 3, "error, or with --tolerance a value failed"
    USAGE = 64, "wrong usage"
    INTERRUPTED = 130, "interrupted"


class CompareExit(ExitCode):
    """The exit codes of ``dkv-harness compare``, which judges kept runs."""

    FINE = 0, "no regression"
    SLOWER = 1, "regression"
    UNDECIDED = 2, "inconclusive"
    TROUBLE = 3, "a directory does not hold a run"
    USAGE = 64, "wrong usage"
    INTERRUPTED = 130, "interrupted"


EXIT_CODES: Mapping[str, type[ExitCode]] = {
    "dkv serve": NodeExit,
    "dkv": ClientExit,
    "dkv-harness": VerbExit,
    "dkv-harness chaos": VerdictExit,
    "dkv-harness scenario": VerdictExit,
    "dkv-harness sweep": VerdictExit,
    "dkv-harness check": VerdictExit,
    "dkv-harness doctor": DoctorExit,
    "dkv-harness bench": BenchExit,
    "dkv-harness loadtests": LoadtestsExit,
    "dkv-harness measure": MeasureExit,
    "dkv-harness compare": CompareExit,
}
"""Maps each command to its exit codes. Subcommands that are not listed use those of ``dkv`` or ``dkv-harness``."""


def exit_codes(command: str) -> str:
    """Return the sentence that lists a command's exit codes at the end of its help text."""
    return f"Exit codes: {', '.join(f'{code.value} {code.meaning}' for code in EXIT_CODES[command])}."


def die(error: BaseException) -> NoReturn:
    """End the process at once, so that the node sends and answers nothing more.

    The diagnosis is written directly to stderr, bypassing the log's queue.
    """
    if isinstance(error, ForeignFiles):
        text = f"this node stops: {error}"
    else:
        text = f"this node is broken and stops: {error}\n{''.join(traceback.format_exception(error))}"
    try:
        print(f"dkv: {text}", file=sys.stderr, flush=True)
    finally:  # The node may have lost its terminal.
        os._exit(NodeExit.BROKEN)

"""The Python clients of dkv, ``Client`` (blocking) and ``AsyncClient`` (asyncio), and the errors they raise.

``AsyncClient`` is imported on first use. It needs asyncio, whose import the blocking client and the command line
should not pay for.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING

from dkv.client import locks as locks
from dkv.client.history import Event, EventType, History
from dkv.client.kernel.retry import Retry
from dkv.client.locking.ephemeral import AsyncEphemeral, Ephemeral
from dkv.client.locking.lock_objects import AsyncLock, Election, Lock
from dkv.client.locking.locks import HeldLock, Holder, LockState, Revocation
from dkv.client.mirrors.mirror import AsyncMirror, Mirror
from dkv.client.observers import FinishedCall
from dkv.client.requests.arguments import ReadLevel
from dkv.client.requests.protocol import Answer, Overloaded
from dkv.client.requests.scans import AsyncScan, Item, Scan
from dkv.client.requests.tokens import TokenInfo
from dkv.client.requests.txn import Delete, Get, Incr, Set, Txn, TxnResult
from dkv.client.session import Row
from dkv.client.sync import Client
from dkv.client.undo import Undo, UndoneChange
from dkv.client.watches.watch_sync import Watch
from dkv.client.watches.watching import WatchEvent
from dkv.errors import (
    AnswerLost,
    BadArgument,
    BadRequest,
    Busy,
    CasMismatch,
    ClientClosed,
    ClusterReplaced,
    Compacted,
    DkvError,
    Forbidden,
    HistoryElsewhere,
    IdReused,
    InternalError,
    KeyNotFound,
    LeaderHint,
    LeadershipLost,
    Locked,
    LockLost,
    MarkExpired,
    MembershipRefused,
    MethodNotAllowed,
    Misdirected,
    NoLeader,
    NoSpace,
    NotAnInteger,
    NotLeader,
    NotReady,
    Outcome,
    OutOfRange,
    PreconditionFailed,
    RouteNotFound,
    ShuttingDown,
    SlotMoved,
    SlowRequest,
    Timeout,
    TlsRequired,
    TooLarge,
    TxnFailed,
    Unauthorized,
    Unimplemented,
    UnknownOutcome,
    Unreachable,
    UpgradePending,
    WaitTimeout,
    WrongCluster,
)
from dkv.protocol.changes import Change, ChangedValue, HistoryRule

if TYPE_CHECKING:
    from dkv.client.aio import AsyncClient

__all__ = [
    "Answer",
    "AnswerLost",
    "AsyncClient",
    "AsyncEphemeral",
    "AsyncLock",
    "AsyncMirror",
    "AsyncScan",
    "BadArgument",
    "BadRequest",
    "Busy",
    "CasMismatch",
    "Change",
    "ChangedValue",
    "Client",
    "ClientClosed",
    "ClusterReplaced",
    "Compacted",
    "Delete",
    "DkvError",
    "Election",
    "Ephemeral",
    "Event",
    "EventType",
    "FinishedCall",
    "Forbidden",
    "Get",
    "HeldLock",
    "History",
    "HistoryElsewhere",
    "HistoryRule",
    "Holder",
    "IdReused",
    "Incr",
    "InternalError",
    "Item",
    "KeyNotFound",
    "LeaderHint",
    "LeadershipLost",
    "Lock",
    "LockLost",
    "LockState",
    "Locked",
    "MarkExpired",
    "MembershipRefused",
    "MethodNotAllowed",
    "Mirror",
    "Misdirected",
    "NoLeader",
    "NoSpace",
    "NotAnInteger",
    "NotLeader",
    "NotReady",
    "OutOfRange",
    "Outcome",
    "Overloaded",
    "PreconditionFailed",
    "ReadLevel",
    "Retry",
    "Revocation",
    "RouteNotFound",
    "Row",
    "Scan",
    "Set",
    "ShuttingDown",
    "SlotMoved",
    "SlowRequest",
    "Timeout",
    "TlsRequired",
    "TokenInfo",
    "TooLarge",
    "Txn",
    "TxnFailed",
    "TxnResult",
    "Unauthorized",
    "Undo",
    "UndoneChange",
    "Unimplemented",
    "UnknownOutcome",
    "Unreachable",
    "UpgradePending",
    "WaitTimeout",
    "Watch",
    "WatchEvent",
    "WrongCluster",
]

if not TYPE_CHECKING:  # A type checker would take any misspelt name for one of these.

    def __getattr__(name: str) -> object:
        if name == "watch_aio":
            return import_module(f"{__name__}.{name}")
        if name != "AsyncClient":
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        from dkv.client.aio import AsyncClient

        return AsyncClient

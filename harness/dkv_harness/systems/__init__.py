"""The adapters through which the testbed runs stores other than dkv.

The names exported here are the public interface for writing your own adapter; see harness/docs/systems.md.
"""

from dkv_harness.interfaces import Ability, Change, Mismatch, NotApplied, Unknown, Version
from dkv_harness.systems.adapter import (
    Adapter,
    Compacted,
    Conflict,
    Connection,
    Node,
    Role,
    Status,
    Transaction,
    Unsupported,
)
from dkv_harness.systems.connections import HttpConnection, TcpConnection

__all__ = [
    "Ability",
    "Adapter",
    "Change",
    "Compacted",
    "Conflict",
    "Connection",
    "HttpConnection",
    "Mismatch",
    "Node",
    "NotApplied",
    "Role",
    "Status",
    "TcpConnection",
    "Transaction",
    "Unknown",
    "Unsupported",
    "Version",
]

"""The configuration entries, which add and remove voters: their encoding, and the voters that result from them.

pysyncobj unpickles a configuration entry's command on every node. To make that safe, each change has exactly one valid
(*canonical*) encoding. It is built from a template here, and is byte for byte what ``pickle.dumps(["add",
"n1.3f9a2c1b"], 2)`` gives. Anything else is refused before pysyncobj sees it. Invariant: only pickles that match this
template are ever unpickled.
"""

import re
from collections.abc import Iterable, Sequence
from typing import Final, Literal

from dkv.raft.contracts import Entry, NodeId
from dkv.raft.messages import CONFIGURATION

ChangeOp = Literal["add", "rem"]
OPS: tuple[ChangeOp, ...] = ("add", "rem")
NODE_ID: Final = re.compile(r"[A-Za-z0-9_-]{1,64}\.[0-9a-f]{8}")

# Protocol 2: PROTO 2, EMPTY_LIST memo 0, MARK, BINUNICODE (4-byte length) memo 1, BINUNICODE memo 2, APPENDS,
# STOP.
_HEAD: Final = bytes([CONFIGURATION]) + b"\x80\x02]q\x00(X\x03\x00\x00\x00"
_MIDDLE: Final = b"q\x01X"
_TAIL: Final = b"q\x02e."
_OP_AT: Final = slice(len(_HEAD), len(_HEAD) + 3)
_NODE_AT: Final = slice(len(_HEAD) + 3 + len(_MIDDLE) + 4, -len(_TAIL))


def encode_change(op: ChangeOp, node: NodeId) -> bytes:
    """Return the command of the entry that adds or removes a voter. Raises ``ValueError`` for an invalid ``op`` or node
    id.
    """
    if op not in OPS or not NODE_ID.fullmatch(node):
        raise ValueError(f"invalid membership change: {op!r} {node!r}")
    name = node.encode("ascii")
    return _HEAD + op.encode("ascii") + _MIDDLE + len(name).to_bytes(4, "little") + name + _TAIL


def decode_change(command: bytes) -> tuple[ChangeOp, NodeId]:
    """Return the operation and node of a command made by ``encode_change``. Raises ``ValueError`` for any other."""
    text = command[_OP_AT]
    node = command[_NODE_AT].decode("ascii", "replace")
    for op in OPS:
        if text == op.encode("ascii") and NODE_ID.fullmatch(node) and command == encode_change(op, node):
            return op, node
    raise ValueError(f"malformed membership change entry ({len(command)} bytes)")


def is_change(command: bytes) -> bool:
    """Whether a command's first byte marks it as a change of voters. ``decode_change`` checks the other bytes."""
    return command[:1] == _HEAD[:1]


def fold(base_voters: Sequence[NodeId], entries: Iterable[Entry]) -> tuple[NodeId, ...]:
    """Apply the membership changes in ``entries`` to ``base_voters``, and return the resulting voters.

    The voters are in the order in which they were added. Applying a change that is already reflected in ``base_voters``
    has no effect. This can happen for the log's first two entries, which a log always keeps even though a checkpoint
    covers them (see ``log``).
    """
    voters = dict.fromkeys(base_voters)
    for entry in entries:
        if not is_change(entry.command):
            continue
        op, node = decode_change(entry.command)
        if op == "add":
            voters.setdefault(node)
        else:
            voters.pop(node, None)
    return tuple(voters)


def voters_at(base_voters: Sequence[NodeId], entries: Sequence[Entry], upto_index: int) -> tuple[NodeId, ...]:
    """Return the voters as of ``upto_index``.

    ``entries`` must be consecutive. ``base_voters`` are the voters at their beginning, as in ``fold``.
    """
    first_index = entries[0].index
    assert upto_index >= first_index - 1, f"the voters at {upto_index} are forgotten, the log begins at {first_index}"
    return fold(base_voters, entries[: upto_index - first_index + 1])

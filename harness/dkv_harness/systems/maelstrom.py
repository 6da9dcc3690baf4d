"""The adapter for any program that speaks Maelstrom's protocol, tested with Maelstrom's ``lin-kv`` workload.

Such a program reads and writes JSON lines and has no sockets, so ``maelstrom_node`` wraps it and carries its messages.
Maelstrom's clients send only integers, and many programs rely on that, so keys and values are mapped to integers here.
"""

import itertools
import json
import re
import secrets
import shlex
from collections.abc import Iterator, Mapping, Sequence
from functools import cached_property
from typing import Any

from dkv_harness.cluster.processes.process import module_command
from dkv_harness.errors import UsageError
from dkv_harness.interfaces import Mismatch, NotApplied, Unknown, Version, acting_process
from dkv_harness.systems.adapter import Adapter, Node, Unsupported
from dkv_harness.systems.connections import TcpConnection
from dkv_harness.systems.maelstrom_node import message_id

Body = Mapping[str, Any]

NOT_SUPPORTED = 10
KEY_DOES_NOT_EXIST = 20
PRECONDITION_FAILED = 22
DEFINITE = {
    1: "node-not-found",
    NOT_SUPPORTED: "not-supported",
    11: "temporarily-unavailable",
    12: "malformed-request",
    14: "abort",
    KEY_DOES_NOT_EXIST: "key-does-not-exist",
    21: "key-already-exists",
    PRECONDITION_FAILED: "precondition-failed",
    30: "txn-conflict",
}
"""The error codes after which the request certainly had no effect.

After any other code, including one that a program defines itself, the outcome is unknown.
"""
INDEFINITE = {0: "timeout", 13: "crash"}
FIRST_NODE = "first_node"
"""The name of the setting that says whether nodes are numbered from 0, as in Maelstrom, or from 1."""
TEXT_CHARS_MAX = 200
"""The length limit of an error's text, which the history stores for each failed operation."""
OTHERS_FROM = 10**9
"""The first integer that is assigned to keys and values that do not look like ``k7`` or ``v7``.

Maelstrom programs expect integers, and ``k7`` and ``v7`` simply become 7. This value is above all such numbers, and
still well below 2**31.
"""
CLIENTS = 10**12
"""The size of the range from which a connection draws a random Maelstrom client number. The range starts at
OTHERS_FROM.

That number is used for requests that are not part of the history. The range is large so that no number is drawn twice,
because Maelstrom programs remember earlier requests by client number.
"""


class Numbering:
    """Maps texts to integers and back.

    A workload's key ``k7`` or value ``v7`` becomes 7, so that the program's log is easy to compare with the history.
    """

    def __init__(self, letter: str) -> None:
        self._letter = letter
        self._numbers: dict[str, int] = {}
        self._texts: dict[int, str] = {}

    def number(self, text: str) -> int:
        if re.fullmatch(f"{self._letter}(0|[1-9][0-9]{{0,8}})", text):
            return int(text[1:])
        number = self._numbers.setdefault(text, OTHERS_FROM + len(self._numbers))
        self._texts[number] = text
        return number

    def text(self, number: object) -> str:
        """Return the text for an integer.

        For any other JSON value, return a text that was never written, so that the checker reports it.
        """
        if type(number) is not int:
            return f"the JSON value {json.dumps(number)}"
        return self._texts.get(number, f"{self._letter}{number}")


def error_of(reply: Body, asked: str) -> NotApplied | Unknown | None:
    """Return the error that a reply to a request of type ``asked`` stands for, or None if the request succeeded."""
    kind = reply.get("type")
    code = reply.get("code")
    if kind == f"{asked}_ok":
        return None
    if kind != "error" or type(code) is not int:
        return Unknown(f"a {asked} was answered with {json.dumps(reply):.100}")
    if asked == "cas" and code in (KEY_DOES_NOT_EXIST, PRECONDITION_FAILED):
        return Mismatch()
    name = DEFINITE.get(code) or INDEFINITE.get(code, f"error {code}")
    text = reply.get("text")
    message = f"{name}: {text!s:.{TEXT_CHARS_MAX}}".encode(errors="backslashreplace").decode() if text else name
    if code == NOT_SUPPORTED:
        return Unsupported(f"{message} (the testbed's workload is lin-kv)")
    return NotApplied(message) if code in DEFINITE else Unknown(message)


class MaelstromConnection(TcpConnection):
    """A client's connection to a ``maelstrom_node``.

    Process 7 of the history is the Maelstrom client c7, whichever node it asks. Any node may reply, and the reply comes
    back through the node that was asked.
    """

    def introduce(
        self, number: int, nodes: Mapping[str, Node], keys: Numbering, values: Numbering, serials: Iterator[int]
    ) -> None:
        """Initialise the connection. Call it once, before the first request.

        ``number`` is the number of the connected node, and ``nodes`` maps names to all nodes. Both use the node numbers
        that the Maelstrom program sees, which may start at 0.
        """
        self._number = number
        self._nodes = nodes
        self._keys = keys
        self._values = values
        self._unrecorded = OTHERS_FROM + secrets.randbelow(CLIENTS)
        self._serials = serials

    async def read(self, key: str) -> Version:
        try:
            number = (await self._call("read", key)).get("value")
        except NotApplied as error:
            if error.code.partition(":")[0] != DEFINITE[KEY_DOES_NOT_EXIST]:
                raise
            return Version(None)
        return Version(None if number is None else self._values.text(number))

    async def write(self, key: str, value: str) -> Version:
        await self._call("write", key, {"value": value})
        return Version(value)

    async def cas(self, key: str, expected: Version, value: str) -> Version:
        if expected.value is None:
            raise UsageError("Maelstrom's lin-kv has no cas that creates a key: write the key first")
        await self._call("cas", key, {"from": expected.value, "to": value})
        return Version(value)

    async def _call(self, kind: str, key: str, values: Mapping[str, str] | None = None) -> Body:
        asked = message_id(next(self._serials), self._number)
        process = acting_process.get()
        client = f"c{self._unrecorded if process is None else process}"
        self.answering = None
        body = {"type": kind, "msg_id": asked, "key": self._keys.number(key)}
        body |= {field: self._values.number(text) for field, text in (values or {}).items()}
        self.send(json.dumps({"src": client, "dest": f"n{self._number}", "body": body}).encode() + b"\n")
        while True:  # A program may answer twice, so skip replies to earlier requests.
            message = json.loads(await self.reader.readuntil(b"\n"))
            if message["body"].get("in_reply_to") == asked:
                break
        self.answering = self._nodes.get(message["src"])
        if error := error_of(message["body"], kind):
            raise error
        return dict(message["body"])


class Maelstrom(Adapter):
    """The adapter for a Maelstrom program, which the user gives as the node command.

    All clients of a cluster must come from one instance of this class.
    """

    install_hint = "--node-command wants a program that is executable, or an interpreter before it"
    operations = ("read", "write", "cas")
    cas_creates = False
    survives_restarts = False
    recovery_s = 60.0  # Such programs often wait for seconds before an election, and catch up entry by entry.

    def command(self, node: Node, nodes: Sequence[Node]) -> list[str]:
        return [
            *module_command("dkv_harness.systems.maelstrom_node"),
            *("--name", f"n{self._number(node, nodes)}", "--clients", node.address, "--data-dir", node.data_dir),
            *(f"--node={name}={other.peer_address}" for name, other in self._by_name(nodes).items()),
            *("--", *self.program),
        ]

    async def connect(self, node: Node, nodes: Sequence[Node]) -> MaelstromConnection:
        connection = await MaelstromConnection.open(node.host, node.port)
        connection.introduce(self._number(node, nodes), self._by_name(nodes), *self._numberings, self._serials)
        return connection

    def setting_names(self) -> tuple[str, ...]:
        return (FIRST_NODE,)

    def version(self) -> str:
        return f"{shlex.join(self.program)}, by Maelstrom's protocol"

    def require(self) -> None:
        if not self.program:
            raise UsageError(
                "the system maelstrom needs your own program, and works only in `chaos` and pytest. Name the "
                "program, as in `dkv-harness chaos --system maelstrom --node-command ./my-raft`"
            )
        if (first := self.settings.get(FIRST_NODE, 1)) not in (0, 1):
            raise UsageError(f"{FIRST_NODE} must be 0 or 1, not {first}")
        super().require()

    def _number(self, node: Node, nodes: Sequence[Node]) -> int:
        """Return the program's number for a node.

        If the program counts from 0, the testbed's last node becomes n0, so that all others keep their names.
        """
        return node.number % len(nodes) if self.settings.get(FIRST_NODE) == 0 else node.number

    def _by_name(self, nodes: Sequence[Node]) -> dict[str, Node]:
        numbered = {self._number(node, nodes): node for node in nodes}
        return {f"n{number}": numbered[number] for number in sorted(numbered)}

    @cached_property
    def _numberings(self) -> tuple[Numbering, Numbering]:
        return Numbering("k"), Numbering("v")

    @cached_property
    def _serials(self) -> Iterator[int]:
        """The counter for message ids. All connections share it, so that a client's ids keep growing when it changes
        nodes.
        """
        return itertools.count(1)

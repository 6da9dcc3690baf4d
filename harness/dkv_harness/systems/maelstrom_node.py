"""Wraps a program that speaks Maelstrom's protocol on its standard input and output, so that it runs as a node.

This process starts the program, sends it ``init``, and then forwards its messages unchanged. Messages to other nodes go
over TCP between the nodes' own addresses, so that network partitions apply to them. Messages to a client go through the
node to which that client is connected. All messages are logged to a file for the reports.

Invariant: as in Maelstrom's network, a message may be lost, delayed or reordered, but is never changed or delivered
twice. A sender never waits for a slow receiver. If the send buffer is full, the message is dropped.
"""

import argparse
import asyncio
import json
import os
import random
import re
import signal
import sys
from collections.abc import AsyncIterator, Collection, Mapping, Sequence
from contextlib import closing, suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, NoReturn

from dkv.runtime import linux
from dkv_harness.cluster.processes.process import die_with_parent
from dkv_harness.history.records import MESSAGES
from dkv_harness.runtime.terminal import clean, shortened
from dkv_harness.systems.maelstrom_links import Carrier, home_of

LINE_BYTES_MAX = BUFFER_BYTES_MAX = 16 << 20
"""The size limits for one message and for a connection's send buffer.

They are large because a program may send its whole replication log in one message.
"""
INIT_S = 30.0
"""How long the program may take to start and to answer ``init``, on a busy machine."""
CONNECT_S = 0.5
RECONNECT_S = 0.05
UNACKNOWLEDGED_MS = 1000
"""A connection whose data goes unacknowledged for this long is closed and reopened.

Otherwise TCP's growing retransmission intervals would keep a link silent long after its cut is healed.
"""
NODES = 100
"""The multiplier that ``message_id`` uses to embed a node's number in a ``msg_id``.

The last two decimal digits of the id are the number of the node that the client sent its request to.
"""
INITIATOR = "c0"
NOTED_CHARS_MAX = 1000
"""The maximum length of one message in the message log. Longer ones, which may hold a whole replication log, are
truncated.
"""
NOTED_BYTES_MAX = 256 << 20
"""The size limit of the message log, which a busy node reaches in about an hour."""
SERVICES = ("lin-kv", "seq-kv", "lww-kv", "lin-tso")
DATA_DIR = "NODE_DATA_DIR"
"""The environment variable that tells a program where it may keep files."""
PRELOAD = "LD_PRELOAD"
PROGRAMS_PRELOAD = "DKV_HARNESS_PRELOAD"

Message = dict[str, Any]


class ProtocolError(Exception):
    """The program violated Maelstrom's protocol, or needs a service of Maelstrom's that the testbed lacks."""


def message_id(serial: int, node_number: int) -> int:
    """Return the ``msg_id`` for a client's request to the node ``node_number``.

    The id encodes that number, and comes back in the reply's ``in_reply_to``. So whichever node replies can route the
    reply to the node that the client is connected to.
    """
    return serial * NODES + node_number


def parsed(line: bytes) -> Message:
    """Parse a line of the program's output. Raises ProtocolError."""
    try:
        message = json.loads(line)
    except ValueError:
        message = None
    fields = {"src": str, "dest": str, "body": dict}
    if not isinstance(message, dict) or not all(isinstance(message.get(name), kind) for name, kind in fields.items()):
        raise ProtocolError(
            f"wrote {line.strip().decode(errors='replace')!r:.200} to its standard output, which is not a JSON message "
            "with src, dest and body. Logs belong on its standard error"
        )
    return message


def destination(message: Message, names: Collection[str]) -> str | None:
    """Return the node to which a message must go, or None if it is for a client but answers no known request.

    Raises ProtocolError.
    """
    dest = message["dest"]
    if dest in SERVICES:
        raise ProtocolError(f"asked Maelstrom's service {dest}, which the testbed lacks. It must keep its data itself")
    if re.fullmatch(r"c[0-9]{1,18}", dest):
        asked = message["body"].get("in_reply_to")
        node = f"n{asked % NODES:.0f}" if isinstance(asked, int | float) else None
        return node if node in names else None
    if dest not in names:
        advice = ". `--setting first_node=0` numbers the nodes from n0" if dest == "n0" else ""
        raise ProtocolError(f"sent a message to {dest!r:.60}, which is neither a node nor a client{advice}")
    return str(dest)


class MessageLog:
    """Logs a line for each message that one node's program sends (→) or receives (←), up to NOTED_BYTES_MAX.

    Nothing is buffered, so the log of a killed node is complete.
    """

    def __init__(self, path: Path, node: str) -> None:
        self._file = path.open("ab", buffering=0)
        self._node = node

    def sent(self, message: Message, fate: str = "", at: datetime | None = None) -> None:
        """Log a message that the program has sent.

        The message's ``src`` is logged only if it is not this node. That happens when a program forwards a request and
        keeps the client as its sender.
        """
        sender = "" if message["src"] == self._node else f" as {message['src']}"
        self._note(f"→ {message['dest']}{sender}{f' ({fate})' if fate else ''}", message, at)

    def got(self, message: Message) -> None:
        self._note(f"← {message['src']}", message)

    def close(self) -> None:
        self._file.close()

    def _note(self, way: str, message: Message, at: datetime | None = None) -> None:
        if self._file.tell() >= NOTED_BYTES_MAX:
            return
        body = json.dumps(message["body"], separators=(",", ":"))
        text = clean(shortened(f"{way} {body}", NOTED_CHARS_MAX))
        now = (at or datetime.now(UTC)).strftime("%Y-%m-%dT%H:%M:%S.%fZ")
        with suppress(OSError):  # A full disk must not end the node, which would be blamed for that.
            self._file.write(f"{now} {text}\n".encode())
            if self._file.tell() >= NOTED_BYTES_MAX:
                self._file.write(f"{now} this file is full, so later messages are not noted\n".encode())


def _send(writer: asyncio.StreamWriter | None, line: bytes) -> None:
    if writer is not None and not writer.is_closing() and writer.transport.get_write_buffer_size() < BUFFER_BYTES_MAX:
        writer.write(line)


async def _lines(reader: asyncio.StreamReader) -> AsyncIterator[bytes]:
    """Yield lines until the connection ends. An unfinished last line is dropped."""
    with suppress(OSError, EOFError):
        while True:
            yield await reader.readuntil(b"\n")


def _host_and_port(address: str) -> tuple[str, int]:
    host, _, port = address.rpartition(":")
    return host, int(port)


class Router:
    """Routes messages between one node's program, the other nodes and the clients.

    ``nodes`` maps each node, including this one, to the address at which it receives messages from the others.
    """

    def __init__(self, name: str, nodes: Mapping[str, str], program: asyncio.subprocess.Process, home: Path) -> None:
        self._name = name
        self._nodes = nodes
        self._program = program
        self._links: dict[str, asyncio.StreamWriter] = {}
        self._clients: dict[str, asyncio.StreamWriter] = {}
        self._is_initialized = asyncio.Event()
        self._carrier = Carrier(home, random.Random())
        self._log = MessageLog(home / MESSAGES, name)

    async def serve(self, clients_address: str) -> None:
        """Send ``init``, and start listening once the program has answered. Raises ProtocolError if it does not."""
        body = {"type": "init", "msg_id": 1, "node_id": self._name, "node_ids": list(self._nodes)}
        self._deliver(json.dumps({"src": INITIATOR, "dest": self._name, "body": body}).encode() + b"\n")
        try:
            await asyncio.wait_for(self._is_initialized.wait(), INIT_S)
        except TimeoutError:
            raise ProtocolError(
                f"did not answer init with init_ok within {INIT_S:g} s. Does it flush its output after each line?"
            ) from None
        async with asyncio.TaskGroup() as group:
            for handle, address in ((self._hear_node, self._nodes[self._name]), (self._hear_client, clients_address)):
                server = await asyncio.start_server(handle, *_host_and_port(address), limit=LINE_BYTES_MAX)
                group.create_task(server.serve_forever())
            for other in self._nodes.keys() - {self._name}:
                group.create_task(self._keep_link(other))

    async def hear_program(self) -> None:
        """Route the program's output until it ends. Raises ProtocolError."""
        assert self._program.stdout is not None, "the process has no pipe for stdout"
        try:
            async for line in _lines(self._program.stdout):
                if line.strip():
                    self._route(line)
        except asyncio.LimitOverrunError:
            raise ProtocolError(f"wrote a line of more than {LINE_BYTES_MAX >> 20} MiB") from None

    def _route(self, line: bytes) -> None:
        """Route one line of the program's output to its destination."""
        message = parsed(line)
        node = destination(message, self._nodes)
        if message["dest"] == INITIATOR and not self._is_initialized.is_set():
            if message["body"].get("type") != "init_ok":
                raise ProtocolError(f"answered init with {line.strip().decode()!r:.200}, and not with init_ok")
            self._log.sent(message)
            self._is_initialized.set()
        elif node is None:
            self._log.sent(message, "dropped, since its in_reply_to names no request")
        elif node == self._name:
            self._log.sent(message)
            self._deliver(line)
        else:
            # Take the time first: the receiver may log the message before ``carry`` returns.
            noted_at = datetime.now(UTC)
            fate = self._carrier.carry(self._nodes[node], line, lambda late: _send(self._links.get(node), late))
            self._log.sent(message, fate, noted_at)

    def _deliver(self, line: bytes) -> None:
        """Hand a message that has reached this node to the program, or to a client."""
        message = json.loads(line)
        if message["dest"] == self._name:
            self._log.got(message)
            _send(self._program.stdin, line)
        else:
            _send(self._clients.get(message["dest"]), line)

    async def _hear_node(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            async for line in _lines(reader):
                self._deliver(line)

    async def _hear_client(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            async for line in _lines(reader):
                self._clients[json.loads(line)["src"]] = writer
                self._deliver(line)
        self._clients = {name: other for name, other in self._clients.items() if other is not writer}

    async def _keep_link(self, other: str) -> None:
        while True:
            with suppress(OSError):
                async with asyncio.timeout(CONNECT_S):
                    reader, writer = await asyncio.open_connection(*_host_and_port(self._nodes[other]))
                with closing(writer):
                    linux.give_up_after(writer.get_extra_info("socket"), UNACKNOWLEDGED_MS)
                    self._links[other] = writer
                    # The peer sends nothing on this connection, so the read returns only when it has ended.
                    await reader.read(1)
            await asyncio.sleep(RECONNECT_S)


async def run(name: str, nodes: Mapping[str, str], clients_address: str, data_dir: str, command: Sequence[str]) -> None:
    """Run the program and route its messages. When it ends, exit with its exit code."""
    # The whole process group gets SIGTERM. Ignore it here, so that the program has time to shut down.
    signal.signal(signal.SIGTERM, lambda number, frame: None)
    try:
        program = await asyncio.create_subprocess_exec(
            *command,
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            limit=LINE_BYTES_MAX,
            env={**os.environ, DATA_DIR: data_dir},
            preexec_fn=die_with_parent(os.getpid()),
        )
    except OSError as error:
        sys.exit(f"dkv-harness: {command[0]} cannot be started: {error.strerror}. A script needs its #! line")
    router = Router(name, nodes, program, home_of(data_dir))
    try:
        async with asyncio.TaskGroup() as group:
            group.create_task(router.serve(clients_address))
            await router.hear_program()
            code = await program.wait()
            _end(f"ended with exit code {code}" if code >= 0 else f"ended by signal {-code}", code)
    except* ProtocolError as errors:
        _end(str(errors.exceptions[0]), 1)


def _end(what: str, code: int) -> NoReturn:
    """Report why the program ended and exit at once, since open connections would delay an orderly exit."""
    print(f"dkv-harness: the program {what}.", file=sys.stderr, flush=True)
    os._exit(code if code >= 0 else 128 - code)


def main() -> None:
    """Run a node from the command line that ``maelstrom.Maelstrom`` builds."""
    # Re-execute without libfaketime. Only the program may get the fake clock, and a read of the clock's offset by this
    # wrapper would be mistaken for the program's.
    if PRELOAD in os.environ:
        os.environ[PROGRAMS_PRELOAD] = os.environ.pop(PRELOAD)
        os.execv(sys.executable, sys.orig_argv)
    if PROGRAMS_PRELOAD in os.environ:
        os.environ[PRELOAD] = os.environ.pop(PROGRAMS_PRELOAD)
    parser = argparse.ArgumentParser(prog="dkv_harness.systems.maelstrom_node")
    for flag in ("--name", "--clients", "--data-dir"):
        parser.add_argument(flag, required=True)
    parser.add_argument("--node", action="append", required=True, metavar="NAME=HOST:PORT")
    parser.add_argument("program", nargs="+")
    args = parser.parse_args()
    asyncio.run(run(args.name, dict(node.split("=") for node in args.node), args.clients, args.data_dir, args.program))


if __name__ == "__main__":
    main()

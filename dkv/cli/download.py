"""``Download`` fetches a backup from a cluster into a file or to standard output, for ``dkv backup``.

A file gets its final name only when it is complete, verified and on disk. Standard output gets the backup's last bytes
only after the whole backup was verified. So a failure always leaves truncated output, which every reader of backups
refuses.

A backup replaces only a backup of the same cluster. Any other is renamed first (``foreign_backups``).
"""

import io
import secrets
import socket
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import replace
from functools import partial
from http.client import HTTPException, HTTPResponse
from pathlib import Path
from typing import Any, Final, cast

from dkv.cli.commands import TIMEOUT_S, Options, Unwritten, rows_of, write_bytes
from dkv.cli.foreign_backups import KeptBackup, keep_if_foreign
from dkv.client.kernel.retry import Retry
from dkv.client.requests.arguments import credentials
from dkv.client.requests.protocol import Reply, Request, parse_refusal
from dkv.client.requests.steps import CONNECT_TIMEOUT_S
from dkv.client.transport.dialling import dial
from dkv.client.transport.http1 import Target, encoded
from dkv.errors import (
    DkvError,
    Forbidden,
    Outcome,
    Timeout,
    Unauthorized,
    Unreachable,
    WrongCluster,
)
from dkv.protocol import backup_format
from dkv.protocol.backup_format import CHUNK_BYTES, PREPARE_S_MAX, BadBackup, Checked
from dkv.runtime.certificates import explain
from dkv.runtime.files import OS_FILES

SILENCE_S: Final = 2.0
"""If the download receives no data for this long, it requests ``/status`` to check that the node is still alive.

A node that is merely busy writing a checkpoint still answers that request.
"""

ROUNDS: Final = 3
PAUSE_S: Final = 1.0
"""Each node is tried ``ROUNDS`` times, with this pause between rounds. All rounds together outlast an election."""

REFUSAL_BYTES_MAX: Final = 64 * 1024
"""How many bytes of an error reply are read at most. A real one has only a few sentences."""

Write = Callable[[bytes], object]


class Unsaved(Exception):
    """Writing the backup to the local disk or to standard output failed, so trying another node would not help."""


def candidates(given: list[str], nodes: Any) -> list[str]:
    """Return the addresses to ask for a backup, in order. ``nodes`` is the reply of ``/nodes``.

    Followers come before the leader, because sending a backup slows a leader's writes.

    ``given`` has the addresses that the user named. If none of them uses the port of a member, they are assumed to be
    proxies. They are then tried first, because the members may not be reachable directly.
    """
    members = [row for row in rows_of(nodes) if isinstance(row.get("rest"), str)]
    followers = [row["rest"] for row in members if row.get("reachable") and not row.get("leader")]
    leaders = [row["rest"] for row in members if row.get("leader")]
    ports = {row["rest"].rpartition(":")[2] for row in members}
    proxies = given if ports.isdisjoint(node.rpartition(":")[2] for node in given) else []
    return list(dict.fromkeys([*proxies, *sorted(followers, key=lambda node: node not in given), *leaders, *given]))


class Download:
    """Downloads one backup, trying one node after another."""

    def __init__(
        self,
        options: Options,
        *,
        waiting: Callable[[str], None],
        progress: Callable[[int, int], None],
        failed: Callable[[DkvError], None],
        kept: Callable[[KeptBackup], None],
    ) -> None:
        """Store the options, and the callbacks that report on the download.

        ``waiting(node)`` is called before a node is asked, ``progress(done, total)`` with the bytes received, and
        ``failed(error)`` for each failed attempt that is followed by another. ``kept(backup)`` is called when the
        file had another cluster's backup, which has been renamed.
        """
        self._options = options
        self._waiting = waiting
        self._progress = progress
        self._failed = failed
        self._kept = kept
        self._deadline = time.monotonic() + (options.timeout or float("inf"))
        self._cluster = ""
        self._has_piped = False

    def save(self, path: Path | None, *, direct: bool) -> Checked:
        """Save the backup to ``path``, or to standard output for None. Raises ``DkvError`` or ``Unsaved``.

        With ``direct``, only the given nodes are asked, in their order.
        """
        nodes = list(self._options.nodes) if direct else self._discover()
        errors: list[DkvError] = []
        for attempt in range(ROUNDS):
            if attempt and nodes:
                time.sleep(self._left_s(PAUSE_S))
            for node in list(nodes):
                if errors:
                    self._left_s(PAUSE_S)
                    self._failed(errors[-1])
                try:
                    if path is not None:
                        return self._fetch_into_file(node, path)
                    with self._pipe() as write:
                        return self._fetch(node, write)
                except Unauthorized, Forbidden:
                    raise
                except DkvError as error:
                    error.node = node
                    error.outcome = Outcome.NOT_APPLIED
                    if self._has_piped:  # Output cannot be undone, and another node's backup would differ.
                        error.message += " What went to standard output is truncated: discard it, and retry."
                        raise
                    errors.append(error)
                    if not error.retryable:
                        nodes.remove(node)
        # Prefer an error that a node sent, which explains more than a failure to reach one.
        raise next((error for error in reversed(errors) if not isinstance(error, Unreachable)), errors[-1])

    def _fetch_into_file(self, node: str, path: Path) -> Checked:
        """Write to a temporary file that replaces ``path`` if the backup is complete, and is removed otherwise."""
        part = path.with_name(f".dkv-{secrets.token_hex(8)}.part")
        try:
            with _saving(), closing(OS_FILES.create(part)) as file:
                checked = self._fetch(node, file.write)
                file.sync()
                if kept := keep_if_foreign(path, checked.manifest.cluster):
                    self._kept(kept)
                OS_FILES.rename(part, path)
                OS_FILES.fsync_directory(path.parent)
        finally:
            with suppress(OSError):
                part.unlink()
        return checked

    @contextmanager
    def _pipe(self) -> Iterator[Write]:
        """Write to standard output, but hold the last ``CHUNK_BYTES`` back until the block ends without an error."""
        held = bytearray()

        def pass_on(size_bytes: int) -> None:
            self._has_piped = True
            try:
                write_bytes(bytes(held[:size_bytes]))
            except Unwritten as error:
                raise Unsaved(str(error)) from error
            del held[:size_bytes]

        def write(data: bytes) -> None:
            held.extend(data)
            if len(held) > CHUNK_BYTES:
                pass_on(len(held) - CHUNK_BYTES)

        yield write
        pass_on(len(held))

    def _discover(self) -> list[str]:
        with self._options.client() as client:
            nodes = client.nodes()
        self._cluster = nodes.get("cluster", "") if isinstance(nodes, dict) else ""
        return candidates(self._options.nodes, nodes)

    def _left_s(self, most_s: float) -> float:
        left_s = self._deadline - time.monotonic()
        if left_s <= 0:
            text = f"The backup did not complete within --timeout {self._options.timeout:g}. Nothing was saved."
            raise Timeout(text, outcome=Outcome.NOT_APPLIED)
        return min(left_s, most_s)

    def _fetch(self, node: str, write: Write) -> Checked:
        def read(size_bytes: int) -> bytes:
            data = response.read(size_bytes)
            with _saving():
                write(data)
            return data

        self._waiting(node)
        try:
            with (
                dial(node, self._left_s(CONNECT_TIMEOUT_S), self._options.tls) as sock,
                HTTPResponse(cast(socket.socket, _Reader(partial(self._receive, node, sock)))) as response,
            ):
                self._ask(node, sock, response)
                reader = backup_format.Reader(read)
                self._require_cluster(node, reader.manifest.cluster)
                return reader.check(self._progress)
        except (OSError, HTTPException, UnicodeError) as error:
            raise Unreachable(f"{node} sent an incomplete backup: {explain(error)}. Nothing was saved.") from None
        except BadBackup as error:
            raise Unreachable(f"The backup from {node} was rejected, because {error}. Nothing was saved.") from None

    def _require_cluster(self, node: str, cluster: str) -> None:
        if self._cluster not in ("", cluster):
            text = f"{node} belongs to cluster {cluster}, not to {self._cluster}. Nothing was saved."
            raise WrongCluster(text, retryable=False)

    def _ask(self, node: str, sock: socket.socket, response: HTTPResponse) -> None:
        target = Target(node, self._options.tls is not None)
        sock.sendall(encoded(target, Request("GET", "/v1/backup", headers=credentials(self._options.token))))
        response.begin()
        if response.status == 200:
            return
        raise parse_refusal(Reply(response.status, {}, response.read(REFUSAL_BYTES_MAX))).error

    def _receive(self, node: str, sock: socket.socket, buffer: memoryview) -> int:
        give_up = time.monotonic() + PREPARE_S_MAX
        while time.monotonic() < give_up:
            sock.settimeout(self._left_s(SILENCE_S))
            with suppress(TimeoutError):
                return sock.recv_into(buffer)
            briefly = replace(self._options, nodes=[node], timeout=self._left_s(TIMEOUT_S))
            with briefly.client(retry=Retry(max_attempts=1)) as client:
                client.status(node)
        raise TimeoutError(f"it sent no data for {PREPARE_S_MAX:g} s")


class _Reader(io.RawIOBase):
    """A stand-in socket for ``HTTPResponse``, which reads by calling ``receive``.

    It is needed because the file object of a real socket cannot be read again after a timeout.
    """

    def __init__(self, receive: Callable[[memoryview], int]) -> None:
        self._receive = receive

    def makefile(self, mode: str) -> io.BufferedReader:
        return io.BufferedReader(self)

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        return self._receive(buffer)


@contextmanager
def _saving() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise Unsaved(error.strerror) from error

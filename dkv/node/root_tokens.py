"""Decides which of the tokens in a node's token file are root tokens.

Clients read ``DKV_TOKEN_FILE`` too, so a node can get a client's token by mistake. A token in the file is *limited* if
the cluster stores it as an access token without admin rights. It then keeps its own rights, and is sent to no peer.

Invariant: a token that was once found limited is never a root token at this node again. Its revocation removes it from
the replicated state, so the node keeps its hash in a file of its own.

The node's state may lack the token only because it lags. So the log entries that it has not applied yet count too. And
each token is *unconfirmed* until a linearizable read has brought the node up to date once. Meanwhile the token can do
only what works without a leader (``dkv.api.guard``).
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from pathlib import Path
from typing import Final

from dkv.api.guard import token_rows
from dkv.errors import DkvError
from dkv.kv.commands import Op, Row, decode_batch
from dkv.protocol.auth import hash_of
from dkv.raft.contracts import Entry
from dkv.raft.messages import REGULAR

LIMITED_FILE: Final = "limited-tokens.txt"
"""The file with the hash and name of each limited token, one on each line, so that damage to one spares the rest."""

CONFIRM_AGAIN_S: Final = 1.0
"""The pause after a failed attempt to confirm the tokens. A request that needs the result does not wait for it."""

log = logging.getLogger(__name__)


class RootTokens:
    """The tokens of a node's token file, without the limited ones.

    ``listed`` holds the tokens in the file, and may be set from any thread. ``limited`` maps the hash of each token
    that an earlier run has found limited to its name.
    """

    def __init__(self, limited: Mapping[str, str]) -> None:
        self.listed: tuple[str, ...] = ()
        self._limited = dict(limited)
        self._confirmed: set[str] = set()
        self._roots: list[str] = []
        self._limited_names: list[str] = []
        self._compared_tokens: tuple[str, ...] = ()
        self._compared_rows: Mapping[str, Row] = {}
        self._system: Callable[[], Mapping[str, Row]] = lambda: self._compared_rows
        self._unapplied: Callable[[], Iterable[Entry]] = tuple
        self._save: Callable[[bytes], None] = lambda content: None
        self._has_unconfirmed = asyncio.Event()

    def attach(
        self,
        system: Callable[[], Mapping[str, Row]],
        unapplied: Callable[[], Iterable[Entry]],
        save: Callable[[bytes], None],
    ) -> None:
        """Begin to compare the token file with the node's data. ``save`` replaces ``LIMITED_FILE``.

        ``system`` returns the rows that hold the tokens, and ``unapplied`` the log entries that come after them.
        """
        self._system = system
        self._unapplied = unapplied
        self._compared_tokens = ()
        self._save = save
        self.follow()

    def current(self) -> list[str]:
        """Return the root tokens. The result is a new object whenever they or ``unconfirmed`` may have changed."""
        self.follow()
        return self._roots

    def unconfirmed(self) -> list[str]:
        return [token for token in self.current() if token not in self._confirmed]

    def limited_names(self) -> list[str]:
        """Return the names of the limited tokens that are in the token file now."""
        self.follow()
        return self._limited_names

    def confirm(self, tokens: Collection[str]) -> None:
        """Record that the node has caught up since ``unconfirmed`` returned ``tokens``."""
        if tokens:
            self._confirmed.update(tokens)
            self._roots = list(self.current())

    def after_turn(self, applied: Callable[[], Iterable[Entry]]) -> None:
        """Call this after each iteration of the Raft loop. ``applied`` returns the entries that it has applied.

        A lagging node may apply a token's creation and its revocation together, so that no state has the token.
        """
        self.follow()
        if self._confirmed.issuperset(self._roots):
            return
        hashes = {hash_of(token) for token in self.unconfirmed()}
        if found := _limited_among(hashes, _rows_written(applied(), hashes)):
            self._limit(found)
            self._compared_tokens = ()
            self.follow()

    def _limit(self, found: Mapping[str, str]) -> None:
        if found:
            self._limited |= found
            self._save("".join(f"{digest} {name}\n" for digest, name in self._limited.items()).encode())

    def follow(self) -> None:
        """Compare the token file with the stored tokens, if either has changed."""
        listed = self.listed
        rows = self._system()
        if listed is self._compared_tokens and rows is self._compared_rows:
            return
        hashes = {token: hash_of(token) for token in listed}
        unjudged = set(hashes.values()) - self._limited.keys()
        found = _limited_among(unjudged, rows)
        if listed is not self._compared_tokens:
            found |= _limited_among(unjudged, _rows_written(self._unapplied(), unjudged))
        self._compared_tokens = listed
        self._compared_rows = rows
        self._limit(found)
        self._roots = [token for token in listed if hashes[token] not in self._limited]
        self._confirmed.intersection_update(self._roots)
        if not self._confirmed.issuperset(self._roots):
            self._has_unconfirmed.set()
        names = [self._limited[digest] for digest in hashes.values() if digest in self._limited]
        for name in names:
            if name not in self._limited_names:
                log.warning("%s", why_not_root("this node", name))
        self._limited_names = names

    async def keep_confirming(self, catch_up: Callable[[], Awaitable[object]]) -> None:
        """Confirm new tokens while there is a leader, until cancelled. ``catch_up`` makes a linearizable read."""
        while True:
            await self._has_unconfirmed.wait()
            if not (tokens := self.unconfirmed()):
                self._has_unconfirmed.clear()
                continue
            try:
                await catch_up()
            except DkvError:
                await asyncio.sleep(CONFIRM_AGAIN_S)
            else:
                self.confirm(tokens)


def why_not_root(node: str, token_name: str) -> str:
    """Return the message for the log and the status of a node that has a limited token in its token file."""
    return (
        f"{node} has a client's access token, {token_name}, in its token file. That token gains no rights, and is sent "
        "to no peer, so the node may lack a root token: correct --token-file or DKV_TOKEN_FILE"
    )


def _limited_among(hashes: Collection[str], system: Mapping[str, Row]) -> dict[str, str]:
    # Decoding all rows would take long if there are thousands of tokens.
    matches = {key: row for digest in hashes for key, row in system.items() if digest in str(row.value)}
    stored = token_rows(matches)
    return {row.sha256: name for name, row in stored.items() if row.sha256 in hashes and not row.rights.admin}


def _rows_written(entries: Iterable[Entry], hashes: Collection[str]) -> dict[str, Row]:
    """Return the rows that are set by those ``entries`` that contain one of the ``hashes``."""
    wanted = [digest.encode() for digest in hashes]
    rows: dict[str, Row] = {}
    for entry in entries:
        if entry.command[0] == REGULAR and any(digest in entry.command for digest in wanted):
            commands = decode_batch(entry.command[1:]).commands
            rows |= {command.key: Row(command.value, entry.index) for command in commands if command.op is Op.SET}
    return rows


def load_limited(directory: Path) -> dict[str, str]:
    """Read ``LIMITED_FILE``, and return the tokens' names by their hashes."""
    path = directory / LIMITED_FILE
    try:
        lines = path.read_text("ascii", "replace").splitlines()
    except FileNotFoundError:
        return {}
    except OSError as error:
        log.warning("%s is unreadable, so check that the token file holds no revoked access token: %s", path, error)
        return {}
    return {digest: name for digest, _, name in (line.partition(" ") for line in lines)}

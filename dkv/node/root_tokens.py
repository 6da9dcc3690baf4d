"""Decides which of the tokens in a node's token file are root tokens.

Clients read ``DKV_TOKEN_FILE`` too, so a node can get a client's token by mistake. A token that has the form of an
access token is never a root token, and has only the rights that the cluster gives it.

Older access tokens look like root tokens, so the node compares its file with the stored tokens. A token is *limited* if
the cluster stores it without admin rights, or has revoked it. It then keeps its own rights, and is sent to no peer.

Invariant: a token that was once found limited is never a root token at this node again (``dkv.node.met_tokens``).

The node's state may lack the token only because it lags. So the log entries that it has not applied yet count too. And
each token is *unconfirmed* until a linearizable read has brought the node up to date once. Meanwhile the token can do
only what works without a leader (``dkv.api.guard``).
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from pathlib import Path
from typing import Final

from dkv.api.guard import token_rows
from dkv.errors import DkvError
from dkv.kv.commands import Op, Row, decode_batch
from dkv.node.met_tokens import MetTokens, Stored
from dkv.protocol.auth import has_access_form, hash_of
from dkv.raft.contracts import Entry
from dkv.raft.messages import REGULAR

LIMITED_FILE: Final = "limited-tokens.txt"
"""The file in which a node keeps its ``MetTokens``."""

CONFIRM_AGAIN_S: Final = 1.0
"""The pause after a failed attempt to confirm the tokens. A request that needs the result does not wait for it."""

log = logging.getLogger(__name__)


class RootTokens:
    """The tokens of a node's token file, and what each is good for.

    ``listed`` holds the tokens in the file, and may be set from any thread. ``met`` is what earlier runs have found.
    """

    def __init__(self, met: MetTokens) -> None:
        self.listed: tuple[str, ...] = ()
        self._met = met
        self._confirmed: set[str] = set()
        self._roots: list[str] = []
        self._for_peers: list[str] = []
        self._limited_names: list[str] = []
        self._warnings: list[str] = []
        self._compared_tokens: tuple[str, ...] = ()
        self._compared_rows: Mapping[str, Row] = {}
        self._system: Callable[[], Mapping[str, Row]] = lambda: self._compared_rows
        self._applied_index: Callable[[], int] = lambda: 0
        self._unapplied: Callable[[], Iterable[Entry]] = tuple
        self._save: Callable[[bytes], None] = lambda content: None
        self._has_unconfirmed = asyncio.Event()

    def attach(
        self,
        system: Callable[[], Mapping[str, Row]],
        applied_index: Callable[[], int],
        unapplied: Callable[[], Iterable[Entry]],
        save: Callable[[bytes], None],
    ) -> None:
        """Begin to compare the token file with the node's data. ``save`` replaces ``LIMITED_FILE``.

        ``system`` returns the rows that hold the tokens as of ``applied_index``, and ``unapplied`` the later entries.
        """
        self._system = system
        self._applied_index = applied_index
        self._unapplied = unapplied
        self._compared_tokens = ()
        self._save = save
        self.follow()

    def current(self) -> list[str]:
        """Return the root tokens. The result is a new object whenever they or ``unconfirmed`` may have changed."""
        self.follow()
        return self._roots

    def for_peers(self) -> list[str]:
        """Return the tokens that this node may send to its peers, the best one first.

        A token in the form of an access token counts too, since the peers accept it if it is an admin's. It comes last
        while this node does not know that.
        """
        self.follow()
        return self._for_peers

    def unconfirmed(self) -> list[str]:
        return [token for token in self.current() if token not in self._confirmed]

    def limited_names(self) -> list[str]:
        """Return the names of the tokens that are in the token file now, and are no root tokens."""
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
        if written := _written_among(hashes, applied()):
            self._remember(self._met.after_meeting(written))
            self._compared_tokens = ()
            self.follow()

    def _remember(self, met: MetTokens) -> None:
        if met != self._met:
            self._met = met
            self._save(met.encode())

    def follow(self) -> None:
        """Compare the token file with the stored tokens, if either has changed."""
        listed = self.listed
        rows = self._system()
        if listed is self._compared_tokens and rows is self._compared_rows:
            return
        hashes = {token: hash_of(token) for token in listed}
        unjudged = {*hashes.values(), *self._met.admins} - self._met.limited.keys()
        applied_index = self._applied_index()
        stored = _stored_among(unjudged, rows, applied_index)
        met = self._met.after_meeting(stored)
        if listed is not self._compared_tokens:
            met = met.after_meeting(_written_among(unjudged, self._unapplied()))
        self._compared_tokens = listed
        self._compared_rows = rows
        self._remember(met.after_revocations(stored, applied_index))
        self._sort(hashes)

    def _sort(self, hashes: Mapping[str, str]) -> None:
        """Decide what each token is good for. ``hashes`` maps the tokens in the file to their hashes."""
        met = self._met
        unlimited = [token for token, digest in hashes.items() if digest not in met.limited]
        self._roots = [token for token in unlimited if not has_access_form(token)]
        self._for_peers = sorted(
            unlimited, key=lambda token: has_access_form(token) and hashes[token] not in met.admins
        )
        self._confirmed.intersection_update(self._roots)
        if not self._confirmed.issuperset(self._roots):
            self._has_unconfirmed.set()
        self._limited_names = [met.name_of(digest) for token, digest in hashes.items() if token not in self._roots]
        warnings = [why_not_root("this node", name) for name in self._limited_names]
        warnings += [_why_revocable(met.name_of(hashes[token])) for token in self._roots if hashes[token] in met.admins]
        for warning in warnings:
            if warning not in self._warnings:
                log.warning("%s", warning)
        self._warnings = warnings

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
    """Return the message for the log and the status of a node whose token file has a token that is no root token."""
    return (
        f"{node} has a client's access token, {token_name}, in its token file. That token gains no rights there, so "
        "the node may lack a root token: correct --token-file or DKV_TOKEN_FILE"
    )


def _why_revocable(token_name: str) -> str:
    return (
        f"this node has an admin's access token, {token_name}, in its token file. It serves as a root token only until "
        "it is revoked: give the node a root token from dkv token generate"
    )


def _stored_among(hashes: Collection[str], system: Mapping[str, Row], index: int) -> dict[str, Stored]:
    """Return those tokens in the rows ``system`` that have one of the ``hashes``. The rows are those of ``index``."""
    # Decoding all rows would take long if there are thousands of tokens.
    matches = {key: row for digest in hashes for key, row in system.items() if digest in str(row.value)}
    stored = token_rows(matches)
    return {row.sha256: Stored(name, row.rights.admin, index) for name, row in stored.items() if row.sha256 in hashes}


def _written_among(hashes: Collection[str], entries: Iterable[Entry]) -> dict[str, Stored]:
    """Return the tokens with one of the ``hashes`` that are written by the ``entries``, each in its last version."""
    wanted = [digest.encode() for digest in hashes]
    written: dict[str, Stored] = {}
    for entry in entries:
        if entry.command[0] == REGULAR and any(digest in entry.command for digest in wanted):
            commands = decode_batch(entry.command[1:]).commands
            rows = {command.key: Row(command.value, entry.index) for command in commands if command.op is Op.SET}
            written |= _stored_among(hashes, rows, entry.index)
    return written


def load_limited(directory: Path) -> MetTokens:
    """Read ``LIMITED_FILE``."""
    path = directory / LIMITED_FILE
    try:
        return MetTokens.decode(path.read_bytes())
    except FileNotFoundError:
        return MetTokens()
    except OSError as error:
        log.warning("%s is unreadable, so check that the token file holds no revoked access token: %s", path, error)
        return MetTokens()

"""Keeps a client with the cluster that first served it. Does no I/O.

Addresses are reused, so a *stranger*, a node of another cluster, may answer where a member was. Invariant: no stranger
serves the client.

- Requests ask for the strict check (``dkv.protocol.cluster_header``), which nodes before 0.9 ignore.
- So a stranger's answer to a read is dropped, and a write is sent only on a connection whose node has already named
  its cluster. A new connection is asked for that by a *ping*.
- The client changes to another cluster only if a ``Survey`` of all its addresses shows that its own was wiped.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Final

from dkv.client.requests.protocol import Reply, Request
from dkv.client.requests.steps import Failed, Failure, Send
from dkv.errors import Busy, WrongCluster
from dkv.protocol import cluster_header

PING_PATH: Final = "/?ping"
"""Nodes before 0.9 refuse it, but name their cluster all the same. Unlike ``/livez``, it leaves the connection with the
node's fast HTTP handler.
"""

HEADER: Final = cluster_header.HEADER.lower()


def label_in(headers: Mapping[str, str]) -> str:
    """Return a reply's ``X-DKV-Cluster``: "" if the node is in no cluster yet, ``UNNAMED`` if its version has none."""
    return headers.get(HEADER) or (cluster_header.UNNAMED if headers.get("x-dkv-term", "0") != "0" else "")


def may_carry(send: Send, headers: Mapping[str, str]) -> bool:
    """Whether a connection whose last reply had these headers may carry the request."""
    if not send.cluster or headers.get(HEADER) == send.cluster:
        return True
    met = label_in(headers)
    return met != "" and not cluster_header.differ(send.cluster, met)


def credentials_of(request: Request) -> dict[str, str]:
    return {name: text for name, text in request.headers.items() if name == "Authorization"}


def ping(send: Send) -> Request:
    return Request("POST", PING_PATH, headers=credentials_of(send.request))


def after_ping(send: Send, outcome: Reply | Failed) -> Reply | Failed | None:
    """Return None if the request may follow a ping that has ended so. Otherwise return the unsent request's outcome."""
    if isinstance(outcome, Failed):
        return Failed(Failure.NOT_SENT, outcome.reason)
    if cluster_header.differ(send.cluster, label_in(outcome.headers)):
        return Reply(WrongCluster.status, outcome.headers, b"")
    if outcome.status >= Busy.status and "x-dkv-node" in outcome.headers:
        return outcome  # The node is full, starting or stopping. A refused ping is ``not_applied``, like any read.
    if may_carry(send, outcome.headers):
        return None
    return Failed(Failure.NOT_SENT, f"status {outcome.status}, from no member of a cluster")


class Survey:
    """Finds out whether the cluster ``held`` was wiped, and another founded at the client's ``given`` addresses.

    That is so if one new cluster answers at some given address, and every other one refuses connections. Each learnt
    address must refuse them too, or be a stranger's. A silent address may be a paused member, so it never counts.
    """

    def __init__(self, held: str, given: Collection[str], known: Collection[str]) -> None:
        self.held = held
        self._given = given
        self._known = known
        self._strangers: dict[str, str] = {}
        self._vacant: set[str] = set()

    def note(self, node: str, outcome: Reply | Failed) -> bool:
        """Record what a request to ``node`` has found, and return whether the client's cluster is gone from there."""
        self._strangers.pop(node, None)
        self._vacant.discard(node)
        if isinstance(outcome, Failed):
            if outcome.is_refused:
                self._vacant.add(node)
        elif cluster_header.differ(self.held, met := label_in(outcome.headers)):
            self._strangers[node] = met
        return node in self._strangers or node in self._vacant

    def open_addresses(self) -> list[str]:
        """The addresses at which the client's cluster may still be."""
        return [node for node in self._known if node not in self._strangers and node not in self._vacant]

    def candidate(self) -> str | None:
        """The cluster that has taken the place of the client's own if no address is open, or None if none can have."""
        labels = {met for node, met in self._strangers.items() if node in self._given}
        if len(labels) != 1:
            return None
        met = labels.pop()
        return None if cluster_header.has_origin(self.held, met) else met

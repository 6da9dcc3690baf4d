"""Keeps a client with the cluster that first served it. Does no I/O.

Addresses are reused, so a *foreign node*, which belongs to another cluster, may answer where a member used to be.
Invariant: no foreign node serves the client.

- Each request names the client's cluster, and a foreign node refuses it (``dkv.protocol.cluster_header``).
- A server that is not dkv does not refuse. So the client sends a write only on a connection whose node has already
  named its cluster. On a new connection it first asks for that name with a *ping*.
- The client moves to another cluster only if its own was wiped, and a new one was created at the same addresses.
  ``WipeCheck`` decides that.
"""

from collections.abc import Collection, Mapping
from typing import Final

from dkv.client.requests.protocol import Reply, Request
from dkv.client.requests.steps import Failed, Failure, Send
from dkv.errors import Busy, WrongCluster
from dkv.protocol import cluster_header

PING_PATH: Final = "/?ping"
"""The path of a harmless request by which the client learns which cluster a new connection leads to."""

HEADER: Final = cluster_header.HEADER.lower()


def label_in(headers: Mapping[str, str]) -> str:
    """Return the cluster that a reply names in ``X-DKV-Cluster``, or "" if the node is in no cluster yet."""
    return headers.get(HEADER, "")


def may_carry(send: Send, headers: Mapping[str, str]) -> bool:
    """Whether the request ``send`` may use a connection, because the connection leads to the right cluster.

    ``headers`` are those of the last reply on that connection, which name the node's cluster.
    """
    return not send.cluster or headers.get(HEADER) == send.cluster


def credentials_of(request: Request) -> dict[str, str]:
    return {name: text for name, text in request.headers.items() if name == "Authorization"}


def ping(send: Send) -> Request:
    return Request("POST", PING_PATH, headers=credentials_of(send.request))


def after_ping(send: Send, outcome: Reply | Failed) -> Reply | Failed | None:
    """Check the reply to a ping, which was sent to find out whether a new connection leads to the right cluster.

    Return None if the real request ``send`` may now be sent on that connection. Otherwise return the reply or failure
    to report for that request, which stays unsent.
    """
    if isinstance(outcome, Failed):
        return Failed(Failure.NOT_SENT, outcome.reason)
    if cluster_header.differ(send.cluster, label_in(outcome.headers)):
        return Reply(WrongCluster.status, outcome.headers, b"")
    if outcome.status >= Busy.status and "x-dkv-node" in outcome.headers:
        return outcome  # The node is full, starting or stopping. A refused ping is ``not_applied``, like any read.
    if may_carry(send, outcome.headers):
        return None
    return Failed(Failure.NOT_SENT, f"status {outcome.status}, from no member of a cluster")


class WipeCheck:
    """Finds out whether the client's cluster was wiped, and a new cluster was created at the same addresses.

    ``given`` are the addresses that the program gave to the client, and ``known`` adds those that the client learnt.
    The cluster counts as wiped if both conditions hold:

    - Every known address refuses connections, or leads to a foreign node. A silent address may be a paused member.
    - The foreign nodes at the given addresses all belong to the same cluster, and there is at least one of them.
    """

    def __init__(self, own_cluster: str, given: Collection[str], known: Collection[str]) -> None:
        self.own_cluster = own_cluster
        self._given = given
        self._known = known
        self._foreign_labels: dict[str, str] = {}
        """For each address of a foreign node: the name of that node's cluster."""
        self._refusing: set[str] = set()

    def note(self, node: str, outcome: Reply | Failed) -> bool:
        """Record the outcome of a request to ``node``. Return whether it shows that no member is at that address."""
        self._foreign_labels.pop(node, None)
        self._refusing.discard(node)
        if isinstance(outcome, Failed):
            if outcome.is_refused:
                self._refusing.add(node)
        elif cluster_header.differ(self.own_cluster, label := label_in(outcome.headers)):
            self._foreign_labels[node] = label
        return node in self._foreign_labels or node in self._refusing

    def possible_members(self) -> list[str]:
        """Return the addresses at which a member of the client's own cluster may still run."""
        return [node for node in self._known if node not in self._foreign_labels and node not in self._refusing]

    def new_cluster(self) -> str | None:
        """Return the name of the cluster that may have replaced the client's own, or None if there is no such cluster.

        The replacement is certain only once there are no ``possible_members``. There is none if either cluster was
        restored or recovered.
        """
        labels = {label for node, label in self._foreign_labels.items() if node in self._given}
        if len(labels) != 1:
            return None
        label = labels.pop()
        return None if cluster_header.has_origin(self.own_cluster, label) else label

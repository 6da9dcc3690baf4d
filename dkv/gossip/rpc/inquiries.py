"""Runs the Serf queries of an RPC client, including those about encryption keys, and sends it the answers.

A *query* is a request that is gossiped to all members. Each member sends its answer directly to the member that started
the query.
"""

from collections import Counter
from collections.abc import Callable
from typing import Final

from dkv.gossip.rpc import responses as rpc_responses
from dkv.gossip.rpc.requests import Ask, ChangeKeys, ListKeys
from dkv.gossip.rpc.responses import KeyReport
from dkv.gossip.rpc.subscriptions import Refused
from dkv.gossip.serf.events import QueryAcked, QueryAnswered, QueryFinished, QueryKey
from dkv.gossip.serf.internal import PREFIX
from dkv.gossip.serf.queries import Question, TooManyQueries
from dkv.gossip.serf.serf import Serf
from dkv.gossip.wire.encryption import KeyringError, key_from_text
from dkv.gossip.wire.internal_queries import InternalQuery, KeyRequest, Status, decode_key_response, encode_key_request
from dkv.gossip.wire.limits import BadPacket, TooLarge
from dkv.gossip.wire.serf_messages import Filter, NodeFilter, TagFilter


class KeyTally:
    """Adds up the members' answers to a query about encryption keys.

    ``nodes`` is the number of answers expected. ``lists`` is true if the query is list-keys. The report then also
    includes the keys that the members have.
    """

    def __init__(self, nodes: int, *, lists: bool) -> None:
        self._nodes = nodes
        self._lists = lists
        self._responses = self._errors = 0
        self._messages: dict[str, str] = {}
        self._keys = Counter[str]()

    @property
    def complete(self) -> bool:
        """Whether all members have answered."""
        return self._responses >= self._nodes

    def count(self, node: str, payload: bytes) -> None:
        """Count one member's answer."""
        self._responses += 1
        try:
            response = decode_key_response(payload)
        except BadPacket as error:
            self._errors += 1
            self._messages[node] = f"Invalid key query response: {error}"
            return
        self._errors += not response.result
        if response.message or not response.result:
            self._messages[node] = response.message
        self._keys.update(response.keys)

    def report(self) -> KeyReport:
        return KeyReport(
            nodes=self._nodes,
            responses=self._responses,
            errors=self._errors,
            messages=self._messages,
            keys=dict(self._keys) if self._lists else None,
        )

    def error(self) -> str:
        """Return the command's error message in Serf's wording, or "" if all members succeeded."""
        if self._errors:
            return f"{self._errors}/{self._nodes} nodes reported failure"
        if self._responses != self._nodes:
            return f"{self._responses}/{self._nodes} nodes reported success"
        return ""


_NS: Final = 1e9

_KEY_QUERIES: Final = {
    "install": InternalQuery.INSTALL_KEY,
    "use": InternalQuery.USE_KEY,
    "remove": InternalQuery.REMOVE_KEY,
}


class RpcInquiries:
    """Runs the Serf queries that the client of one RPC connection starts.

    The callback ``answer(sequence, error, body)`` sends the response to a request. The callback ``record(data)`` sends
    one result of a query. Such a result is dropped if the client reads too slowly.
    """

    def __init__(self, serf: Serf, answer: Callable[[int, str, bytes], None], record: Callable[[bytes], None]) -> None:
        self._serf = serf
        self._answer = answer
        self._record = record
        self._asked: dict[QueryKey, int] = {}
        self._tallies: dict[QueryKey, tuple[int, KeyTally]] = {}

    def ask(self, sequence: int, command: Ask, now: float) -> None:
        """Start a client's query. Raises ``Refused``, ``TooLarge`` or ``TooManyQueries``."""
        is_ping = command.name == InternalQuery.PING and not command.payload
        if command.name.startswith(PREFIX) and not is_ping:
            raise Refused(f"Queries cannot contain the '{PREFIX}' prefix")
        filters: list[Filter] = [NodeFilter(command.nodes)] if command.nodes else []
        filters += [TagFilter(tag, pattern) for tag, pattern in command.tags.items()]
        question = Question(
            name=command.name,
            payload=command.payload,
            filters=tuple(filters),
            wants_acks=command.wants_acks,
            relay_factor=command.relay_factor,
            timeout_s=command.timeout_ns / _NS,
        )
        self._asked[self._serf.ask(question, now)] = sequence
        self._answer(sequence, "", b"")

    def ask_about_keys(self, sequence: int, command: ListKeys | ChangeKeys, now: float) -> None:
        """Start a key query. The client gets its response when all members have answered, or at the timeout."""
        present = [member for member in self._serf.members() if member.status in (Status.ALIVE, Status.LEAVING)]
        tally = KeyTally(len(present), lists=isinstance(command, ListKeys))
        try:
            asked = self._serf.ask(_about_keys(command), now)
        except (KeyringError, TooLarge, TooManyQueries) as error:
            self._answer(sequence, str(error), rpc_responses.keys_body(tally.report()))
            return
        self._tallies[asked] = sequence, tally

    def deliver(self, event: QueryAcked | QueryAnswered | QueryFinished) -> None:
        """Forward a query's ack, answer or completion to the RPC client, if this connection started the query."""
        match event:
            case QueryFinished():
                self._finish(event.key)
            case QueryAnswered() if event.key in self._tallies:
                _, tally = self._tallies[event.key]
                tally.count(event.node, event.payload)
                if tally.complete:
                    self._finish(event.key)
            case QueryAcked() if event.key in self._asked:
                self._tell(event.key, rpc_responses.answer_record("ack", event.node))
            case QueryAnswered() if event.key in self._asked:
                self._tell(event.key, rpc_responses.answer_record("response", event.node, event.payload))

    def _tell(self, key: QueryKey, record: bytes) -> None:
        self._record(rpc_responses.header(self._asked[key]) + record)

    def _finish(self, key: QueryKey) -> None:
        if key in self._tallies:
            sequence, tally = self._tallies.pop(key)
            self._answer(sequence, tally.error(), rpc_responses.keys_body(tally.report()))
        elif key in self._asked:
            self._answer(self._asked.pop(key), "", rpc_responses.answer_record("done"))


def _about_keys(command: ListKeys | ChangeKeys) -> Question:
    """Build the internal query for a key command. Raises ``KeyringError``."""
    if isinstance(command, ListKeys):
        return Question(name=InternalQuery.LIST_KEYS, payload=encode_key_request(KeyRequest()))
    request = KeyRequest(key_from_text(command.key))
    return Question(name=_KEY_QUERIES[command.verb], payload=encode_key_request(request))

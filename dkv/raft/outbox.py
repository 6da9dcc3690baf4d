"""What one turn sends, held until the turn is durable; appends to one peer become few and large messages."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from msgspec.structs import replace

from dkv.raft.contracts import Entry, NodeId
from dkv.raft.messages import EARLY, AppendEntries, Message, SnapshotNotice
from dkv.raft.options import Options
from dkv.runtime.clock import NEVER

CONTACT_S: Final = 0.45
"""A leader hears a level peer at least so often, and twice within ``check_quorum_s``. The heartbeats between ask for no
reply, which saves an idle node of six groups a quarter of its work. Heirs are chosen by a contact within a second."""

# What the leader has under way to one peer: nothing twice on one link, a bounded window, few and large messages.
#
# pysyncobj rewinds to the acknowledged index with every reply and sends everything behind it again (measured: 13
# times the traffic at 5 ms). On an ordered link that is waste, so what the link carries already is cut off here. A
# reply with ``reset``, a new link or a new term forget it.


@dataclass(slots=True)
class Outflow:
    """One peer's link, seen from the leader."""

    window_bytes: int
    term: int = -1
    sent_index: int = -1
    """The link carries entries of ``term`` up to here."""
    in_flight_bytes: int = 0
    told_commit_index: int = -1
    """How far the peer may have committed by what the link carries."""
    paused_until: float | None = None
    """While set, the library believes the peer disconnected, so that it stops sending."""
    quiet_until: float = -NEVER
    """The peer has confirmed all that the link carries, and need not say so again before this time."""

    def forget(self) -> None:
        """What was sent may be lost: the next append goes out whole."""
        self.term, self.sent_index, self.told_commit_index, self.quiet_until = -1, -1, -1, -NEVER

    def admit(self, message: AppendEntries, now: float) -> AppendEntries:
        """``message`` without the entries that are under way already; counts the rest.

        What is left with nothing but the news of a commit needs no answer; a heartbeat, which has none, does,
        unless the peer has just given one.
        """
        end = message.previous_index + len(message.entries)
        if message.term == self.term and message.entries and message.previous_index < self.sent_index:
            known = min(self.sent_index - message.previous_index, len(message.entries))
            anchor = message.entries[known - 1]
            message = AppendEntries(
                message.term, anchor.index, anchor.term, message.commit_index, message.entries[known:]
            )
        self.sent_index = max(end, self.sent_index) if message.term == self.term else end
        is_news = message.term == self.term and message.commit_index > self.told_commit_index
        self.term, self.told_commit_index = message.term, message.commit_index
        if not message.entries:
            return replace(message, quiet=True) if is_news or now < self.quiet_until else message
        self.quiet_until = -NEVER
        self.in_flight_bytes += size_bytes(message.entries)
        return message

    def acknowledged(self) -> None:
        """Any reply: the peer has caught up with (most of) what was under way."""
        self.in_flight_bytes = 0

    @property
    def is_full(self) -> bool:
        """More under way than the window allows."""
        return self.in_flight_bytes > self.window_bytes


def size_bytes(entries: list[Entry]) -> int:
    """Of the entries' commands."""
    return sum(len(entry.command) for entry in entries)


def merged(first: AppendEntries, second: AppendEntries, bytes_max: int) -> AppendEntries | None:
    """Both as one message, where the second continues the first and the sum stays within ``bytes_max``."""
    if first.term != second.term or first.previous_index + len(first.entries) != second.previous_index:
        return None
    if size_bytes(first.entries) + size_bytes(second.entries) > bytes_max:
        return None
    entries = first.entries + second.entries
    return replace(first, commit_index=second.commit_index, entries=entries, quiet=False)


class Outbox:
    """Messages in order, and per peer what is under way."""

    def __init__(self, options: Options) -> None:
        self._options = options
        # The heartbeat that asks may be one period later, and its reply may wait for the turn of the next.
        self._quiet_s = min(CONTACT_S, options.check_quorum_s / 2) - 2 * options.heartbeat_s
        self._messages: list[tuple[NodeId, Message]] = []
        self._last_append: dict[NodeId, int] = {}
        self._flows: dict[NodeId, Outflow] = {}
        self._acknowledged: dict[NodeId, int] = {}
        """The last index that each peer has confirmed to this leadership. It outlasts the links."""

    def put(self, node: NodeId, message: Message) -> None:
        """Anything but an append; it keeps its place behind the appends before it."""
        self._last_append.pop(node, None)
        self._messages.append((node, message))

    def append(self, node: NodeId, message: AppendEntries | SnapshotNotice, now: float) -> bool:
        """Queue what of ``message`` is not under way yet; True: the peer's window is full, the sender should pause."""
        position = self._last_append.get(node)
        previous = self._messages[position][1] if position is not None else None
        if isinstance(previous, SnapshotNotice):
            return False  # one notice a turn, and nothing behind it: the peer cannot use it
        if isinstance(message, SnapshotNotice):
            self._place(node, message)
            return False
        flow = self._flow(node)
        is_first = flow.term != message.term
        message = flow.admit(message, now)
        if is_first and node in self._acknowledged:
            message, previous = replace(message, acknowledged_index=self._acknowledged[node]), None
        whole = merged(previous, message, self._options.append_bytes) if isinstance(previous, AppendEntries) else None
        if whole is not None:
            assert position is not None, "merged with the message there"
            self._messages[position] = (node, whole)
        else:
            self._place(node, message)
        if flow.is_full and flow.paused_until is None:
            flow.paused_until = now + self._options.heartbeat_s
            return True
        return False

    def replied(self, node: NodeId, *, lost: bool) -> bool:
        """``node`` answered an append (``lost``: it lacks what was sent); True: it was paused and may go on."""
        flow = self._flow(node)
        flow.acknowledged()
        if lost:
            flow.forget()
        paused, flow.paused_until = flow.paused_until is not None, None
        return paused

    def confirmed(self, node: NodeId, index: int) -> None:
        """``node`` has the log up to ``index`` on its disk."""
        self._acknowledged[node] = index

    def found_level(self, node: NodeId, now: float) -> None:
        """``node`` has just confirmed the whole log."""
        self._flow(node).quiet_until = now + self._quiet_s

    def is_paused(self, node: NodeId) -> bool:
        """Its window was full: the sender waits for a reply."""
        flow = self._flows.get(node)
        return flow is not None and flow.paused_until is not None

    def take_resumed(self, now: float) -> list[NodeId]:
        """Peers whose pause is over without an answer: replies may have been lost."""
        resumed = [
            node for node, flow in self._flows.items() if flow.paused_until is not None and flow.paused_until <= now
        ]
        for node in resumed:
            self._flows[node].paused_until = None
        return resumed

    def take_early(self, durable_term: int) -> list[tuple[NodeId, Message]]:
        """What may leave before the turn's commit; the rest stays, in order.

        Only in a term that is on disk: a node that forgot it could lead it a second time, with other entries.
        """
        early: list[tuple[NodeId, Message]] = []
        if not self._messages:
            return early
        later: list[tuple[NodeId, Message]] = []
        for node, message in self._messages:
            (early if isinstance(message, EARLY) and message.term == durable_term else later).append((node, message))
        if early:
            self._messages, self._last_append = later, {}
        return early

    def take(self) -> list[tuple[NodeId, Message]]:
        """All of it, in order."""
        if not self._messages:
            return []
        messages, self._messages, self._last_append = self._messages, [], {}
        return messages

    def link_up(self, node: NodeId) -> None:
        """A new link carries nothing."""
        self._flows[node] = Outflow(self._options.window_bytes)

    def link_down(self, node: NodeId) -> None:
        """Messages to ``node`` have nowhere to go."""
        self._flows.pop(node, None)
        self._messages = [(other, message) for other, message in self._messages if other != node]
        self._last_append = {}

    def forget_sent(self) -> None:
        """A new leadership: nothing of it is under way."""
        self._acknowledged = {}
        for flow in self._flows.values():
            flow.forget()

    def _place(self, node: NodeId, message: Message) -> None:
        self._last_append[node] = len(self._messages)
        self._messages.append((node, message))

    def _flow(self, node: NodeId) -> Outflow:
        flow = self._flows.get(node)
        if flow is None:
            flow = self._flows[node] = Outflow(self._options.window_bytes)
        return flow

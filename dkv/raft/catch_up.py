"""Lets a follower that pulls a snapshot catch up while the leader's log grows quickly. This module does no I/O.

A snapshot is of use only if the leader still has the entries that follow it. Otherwise the follower needs another, and
so on for as long as the load lasts. So the leader keeps those entries, and sends the snapshot faster than they grow.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from dkv.raft.contracts import NodeId
from dkv.raft.messages import SnapshotChunk
from dkv.raft.options import Options
from dkv.raft.status import PeerProgress
from dkv.runtime.clock import NEVER

LEAD_FACTOR: Final = 4
"""Chunks grow as needed to send a snapshot this many times as fast as the log grows."""

ROUND_TRIP_S: Final = 0.01
"""Each chunk takes a round trip. Where that is longer than this, chunks grow in proportion, which aims at 26 MB/s."""

GROWTH_FACTOR: Final = 4
"""For a long link, what a chunk has beyond the least size grows by at most this factor, as one timing proves little."""

RETRY_SHARE: Final = 0.4
"""At the last chunk's speed, a larger chunk takes at most this share of ``snapshot_retry_s``. On a slow link it would
otherwise hold up the heartbeats.
"""

SHRINK_FACTOR: Final = 4
"""Where even ``snapshot_chunk_bytes`` take longer, chunks shrink by up to this factor: to half a second at 1 Mbit/s."""

LATENCY_FACTOR: Final = 1.5
"""They may always take this multiple of the quickest chunk's time, since shrinking does not help against latency."""

SENDING_S: Final = 5.0
"""A transfer counts as running for this long after its last chunk, which takes two seconds at 1 Mbit/s."""


@dataclass(slots=True)
class _Peer:
    """A peer that needs the entries after ``index``. ``log_bytes`` is ``Log.appended_bytes`` at its first pull, and
    ``quickest_s`` the shortest time from a chunk to the pull of the next.
    """

    index: int
    advanced_at: float
    log_bytes: int
    offset: int
    chunk_bytes: int
    size_bytes: int
    quickest_s: float


class CatchUp:
    """The peers that have pulled a snapshot from this leader, until they have all committed entries."""

    def __init__(self, options: Options) -> None:
        self._options = options
        self._peers: dict[NodeId, _Peer] = {}

    @property
    def is_empty(self) -> bool:
        return not self._peers

    @property
    def needed_indexes(self) -> list[int]:
        """For each peer, the index after which it needs the log."""
        return [peer.index for peer in self._peers.values()]

    def is_sending(self, now: float) -> bool:
        return any(now - peer.advanced_at < SENDING_S for peer in self._peers.values())

    def backlog(self, node: NodeId) -> tuple[int, int] | None:
        """Return the unsent bytes of the peer's snapshot, and the index after which it needs the log, if it has one."""
        peer = self._peers.get(node)
        return None if peer is None else (peer.size_bytes - peer.offset - peer.chunk_bytes, peer.index)

    def sent_share(self, node: NodeId) -> float:
        """How much of its snapshot the peer has been sent, or 0 if it pulls none."""
        peer = self._peers.get(node)
        return 0.0 if peer is None else (peer.offset + peer.chunk_bytes) / max(1, peer.size_bytes)

    def chunk_bytes(self, node: NodeId, offset: int, log_bytes: int, now: float) -> int:
        """Return how much to send to a peer that pulls at ``offset``."""
        options = self._options
        peer = self._peers.get(node)
        if peer is None or offset != peer.offset + peer.chunk_bytes or now <= peer.advanced_at:
            return options.snapshot_chunk_bytes
        took_s = now - peer.advanced_at
        timely_bytes = int(peer.chunk_bytes * RETRY_SHARE * options.snapshot_retry_s / took_s)
        if timely_bytes < options.snapshot_chunk_bytes:
            return self._slow_link_bytes(peer, took_s, timely_bytes)
        lead_bytes = LEAD_FACTOR * (log_bytes - peer.log_bytes) - offset
        wanted_bytes = max(lead_bytes, self._long_link_bytes(peer, took_s))
        return max(options.snapshot_chunk_bytes, min(wanted_bytes, timely_bytes, options.append_bytes))

    def _slow_link_bytes(self, peer: _Peer, took_s: float, timely_bytes: int) -> int:
        """Return a size of at most the usual one. The second chunk is always smaller, to test whether that helps."""
        usual_bytes = self._options.snapshot_chunk_bytes
        if peer.quickest_s < NEVER:
            allowed_s = LATENCY_FACTOR * min(peer.quickest_s, took_s)
            timely_bytes = max(timely_bytes, int(peer.chunk_bytes * allowed_s / took_s))
        return min(usual_bytes, max(timely_bytes, usual_bytes // SHRINK_FACTOR))

    def _long_link_bytes(self, peer: _Peer, took_s: float) -> int:
        """Return a size that makes up for the round trip, but holds the link at most a heartbeat's interval longer than
        the least size does. On a long link a larger chunk takes hardly more time than the quickest; on a narrow one it
        does.
        """
        least_bytes = self._options.snapshot_chunk_bytes
        heartbeat_s = self._options.heartbeat_s
        beyond_s = max(took_s - peer.quickest_s, heartbeat_s / GROWTH_FACTOR)
        bytes_per_s = max(peer.chunk_bytes / took_s, (peer.chunk_bytes - least_bytes) / beyond_s)
        return int(min(least_bytes * took_s / ROUND_TRIP_S, least_bytes + bytes_per_s * heartbeat_s))

    def sent(self, node: NodeId, chunk: SnapshotChunk, log_bytes: int, now: float) -> None:
        peer = _Peer(chunk.index, now, log_bytes, chunk.offset, len(chunk.data), chunk.size_bytes, NEVER)
        if chunk.offset and (before := self._peers.get(node)) is not None:
            peer.log_bytes = before.log_bytes
            peer.quickest_s = min(before.quickest_s, now - before.advanced_at)
        self._peers[node] = peer

    def observe(self, progress: Mapping[NodeId, PeerProgress], commit_index: int, now: float) -> None:
        """Forget the peers that have caught up, or have stood still for ``snapshot_idle_s``."""
        for node, peer in list(self._peers.items()):
            match_index = progress[node].match_index if node in progress else 0
            if match_index > peer.index:
                peer.index = match_index
                peer.advanced_at = now
            if match_index >= commit_index or now - peer.advanced_at > self._options.snapshot_idle_s:
                del self._peers[node]

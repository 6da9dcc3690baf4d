"""Lets a follower that downloads a snapshot catch up while the leader's log grows quickly. Does no I/O.

A snapshot is useful only if the leader still has the entries that follow it. Otherwise the follower needs another
snapshot, and this repeats for as long as the load lasts. So the leader keeps those entries, and sends the snapshot
faster than the log grows.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from dkv.raft.contracts import NodeId
from dkv.raft.messages import SnapshotChunk
from dkv.raft.options import Options
from dkv.raft.status import PeerProgress
from dkv.runtime.clock import NEVER

LEAD_FACTOR: Final = 4
"""A snapshot is sent this many times as fast as the leader's log grows. The chunk size is raised to achieve that."""

ROUND_TRIP_S: Final = 0.01
"""The round-trip time above which snapshot chunks are enlarged, in proportion to the round-trip time.

Only one chunk is sent per round trip. One chunk of the base size in this time gives 26 MB/s, and enlarging the chunks
aims to keep that throughput on links with more latency.
"""

GROWTH_FACTOR: Final = 4
"""Limits how fast snapshot chunks grow on a link with high latency.

The amount by which a chunk exceeds the base size may grow by at most this factor from one chunk to the next. Growth is
gradual because the timing of a single chunk says little about the link's bandwidth.
"""

RETRY_SHARE: Final = 0.4
"""The maximum fraction of ``snapshot_retry_s`` that an enlarged snapshot chunk may take to send.

The time is estimated from the speed of the previous chunk. Without this limit, a large chunk would delay the heartbeats
on a slow link.
"""

SHRINK_FACTOR: Final = 4
"""The maximum factor by which snapshot chunks shrink below ``snapshot_chunk_bytes`` on a very slow link.

The smallest chunk then takes half a second at 1 Mbit/s.
"""

LATENCY_FACTOR: Final = 1.5
"""The threshold for deciding whether a slow snapshot chunk was delayed by low bandwidth or by latency.

If a chunk takes at most this many times as long as the fastest chunk did, its time is mostly latency. Smaller chunks
would not help then, so the chunk size is not reduced.
"""

SENDING_S: Final = 5.0
"""A snapshot transfer counts as running for this long after its latest chunk was sent.

One chunk takes two seconds at 1 Mbit/s.
"""


@dataclass(slots=True)
class _Peer:
    """The progress of one peer that downloads a snapshot, and then needs the log entries after ``index``.

    ``log_bytes`` is the value of ``Log.appended_bytes`` when the peer requested the first chunk. ``quickest_s`` is the
    shortest time so far between sending a chunk and receiving the request for the next.
    """

    index: int
    advanced_at: float
    log_bytes: int
    offset: int
    chunk_bytes: int
    size_bytes: int
    quickest_s: float


class CatchUp:
    """Tracks each peer that downloads a snapshot from this leader, until that peer has all committed entries."""

    def __init__(self, options: Options) -> None:
        self._options = options
        self._peers: dict[NodeId, _Peer] = {}

    @property
    def is_empty(self) -> bool:
        return not self._peers

    @property
    def needed_indexes(self) -> list[int]:
        """Return one log index per peer that is catching up from a snapshot. The leader must keep the entries
        after it.
        """
        return [peer.index for peer in self._peers.values()]

    def is_sending(self, now: float) -> bool:
        return any(now - peer.advanced_at < SENDING_S for peer in self._peers.values())

    def backlog(self, node: NodeId) -> tuple[int, int] | None:
        """Return the number of snapshot bytes still to be sent to ``node``, and the index after which it needs the log.

        Returns None if the peer is not catching up from a snapshot.
        """
        peer = self._peers.get(node)
        return None if peer is None else (peer.size_bytes - peer.offset - peer.chunk_bytes, peer.index)

    def sent_share(self, node: NodeId) -> float:
        """Return the fraction of its snapshot that has been sent to ``node``, or 0 if it is not downloading one."""
        peer = self._peers.get(node)
        return 0.0 if peer is None else (peer.offset + peer.chunk_bytes) / max(1, peer.size_bytes)

    def chunk_bytes(self, node: NodeId, offset: int, log_bytes: int, now: float) -> int:
        """Return the size of the next snapshot chunk for the peer ``node``, which has requested the data at
        ``offset``.
        """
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
        """Return the size of the next snapshot chunk on a slow link, which is at most ``snapshot_chunk_bytes``.

        The second chunk of a transfer is always smaller than that, to test whether smaller chunks arrive sooner.
        """
        usual_bytes = self._options.snapshot_chunk_bytes
        if peer.quickest_s < NEVER:
            allowed_s = LATENCY_FACTOR * min(peer.quickest_s, took_s)
            timely_bytes = max(timely_bytes, int(peer.chunk_bytes * allowed_s / took_s))
        return min(usual_bytes, max(timely_bytes, usual_bytes // SHRINK_FACTOR))

    def _long_link_bytes(self, peer: _Peer, took_s: float) -> int:
        """Return the size of the next snapshot chunk, enlarged to compensate for a long round-trip time.

        The extra bytes are limited to what the link can carry in one heartbeat interval. The link's bandwidth is
        estimated by comparing the last chunk's time, ``took_s``, with that of the fastest chunk. If a larger chunk took
        hardly longer, the bandwidth is high. If it took clearly longer, the bandwidth is low.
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
        """Stop tracking the peers that have caught up, and those that have made no progress for ``snapshot_idle_s``."""
        for node, peer in list(self._peers.items()):
            match_index = progress[node].match_index if node in progress else 0
            if match_index > peer.index:
                peer.index = match_index
                peer.advanced_at = now
            if match_index >= commit_index or now - peer.advanced_at > self._options.snapshot_idle_s:
                del self._peers[node]

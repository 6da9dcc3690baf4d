"""memberlist's three timing profiles (local, lan and wan). All times are in seconds.

All members of a cluster should use the same profile. For example, a member on ``wan`` suspects a failure later than its
peers on ``lan`` expect.
"""

import math
from dataclasses import dataclass
from typing import Final


@dataclass(frozen=True, slots=True, kw_only=True)
class Profile:
    """SWIM's timing. memberlist's name is given where it differs from ours, and n is the number of members.

    - ``stream_timeout_s`` (TCPTimeout): the limit for one exchange over TCP.
    - ``probe_interval_s``: one member is probed per interval.
    - ``probe_timeout_s``: without an ack in this time, ``indirect_checks`` other members are asked to ping.
    - ``suspicion_mult``: a suspicion lasts at least this * log10(n) * ``probe_interval_s``, and up to
      ``suspicion_max_timeout_mult`` times as long while it is unconfirmed.
    - ``awareness_max_multiplier``: a member that finds itself slow waits up to this many probe intervals for an ack.
    - ``gossip_interval_s``: in each interval, broadcasts are sent to ``gossip_nodes`` members.
    - ``retransmit_mult``: each member sends a broadcast this * ceil(log10(n + 1)) times.
    - ``gossip_to_the_dead_s`` (GossipToTheDeadTime): how long members declared dead still get gossip, so that they can
      refute their death. Then they are forgotten.
    - ``push_pull_interval_s``: the time between two exchanges of whole states, for up to 32 members; see
      ``scaled_push_pull_s``.
    - ``dead_node_reclaim_s`` (DeadNodeReclaimTime): how long after a member's death its name may move to a new address;
      0 is never.
    """

    stream_timeout_s: float
    probe_interval_s: float
    probe_timeout_s: float
    indirect_checks: int
    suspicion_mult: int
    suspicion_max_timeout_mult: int = 6
    awareness_max_multiplier: int = 8
    gossip_interval_s: float
    gossip_nodes: int
    retransmit_mult: int
    gossip_to_the_dead_s: float
    push_pull_interval_s: float
    dead_node_reclaim_s: float = 0.0

    def retransmit_limit(self, members: int) -> int:
        """Return how many times one member sends one broadcast, in total over all its peers."""
        return self.retransmit_mult * math.ceil(math.log10(members + 1))

    def scaled_push_pull_s(self, members: int) -> float:
        """Return the interval between exchanges of whole states (push/pulls) for a cluster of this size.

        The interval grows with the cluster, because each exchange carries all members.
        """
        if members <= 32:
            return self.push_pull_interval_s
        return self.push_pull_interval_s * (math.ceil(math.log2(members) - 5) + 1)


LAN: Final = Profile(
    stream_timeout_s=10.0,
    probe_interval_s=1.0,
    probe_timeout_s=0.5,
    indirect_checks=3,
    suspicion_mult=4,
    gossip_interval_s=0.2,
    gossip_nodes=3,
    retransmit_mult=4,
    gossip_to_the_dead_s=30.0,
    push_pull_interval_s=30.0,
)
"""The default profile of Serf's agents."""

WAN: Final = Profile(
    stream_timeout_s=30.0,
    probe_interval_s=5.0,
    probe_timeout_s=3.0,
    indirect_checks=3,
    suspicion_mult=6,
    gossip_interval_s=0.5,
    gossip_nodes=4,
    retransmit_mult=4,
    gossip_to_the_dead_s=60.0,
    push_pull_interval_s=60.0,
)

LOCAL: Final = Profile(
    stream_timeout_s=1.0,
    probe_interval_s=1.0,
    probe_timeout_s=0.2,
    indirect_checks=1,
    suspicion_mult=3,
    gossip_interval_s=0.1,
    gossip_nodes=3,
    retransmit_mult=2,
    gossip_to_the_dead_s=15.0,
    push_pull_interval_s=15.0,
)

PROFILES: Final = {"lan": LAN, "wan": WAN, "local": LOCAL}

"""Creates and connects the components of one node that move Raft leaderships to other nodes.

- ``transfers`` transfers a leadership at an operator's request, and before a stop, a leave or the move of a replica. It
  uses ``followers`` to check the possible successors.
- ``low_disk`` moves the leadership of the home group (group 1) away from a node whose disk is nearly full.
- ``link_monitor`` finds broken links between running nodes, and ``cut_leader`` moves an unsharded cluster's leadership
  away from them.
- ``slow_leader`` transfers the leaderships of a slow node, and resigns if its links are too congested for a transfer.

In a sharded cluster, ``dkv.placement.replicas`` plans all other transfers, using the node reports that this module
serves.
"""

import random
from collections.abc import Callable

from dkv.cluster.autopilot_runner import AutopilotRunner
from dkv.cluster.member_queries import Call
from dkv.cluster.membership import Membership
from dkv.config import Config
from dkv.directory import name_in
from dkv.kv import features
from dkv.leadership.cut_leader import avoid_cut_links
from dkv.leadership.followers import Followers
from dkv.leadership.link_monitor import LinkMonitor
from dkv.leadership.low_disk import LowDisk
from dkv.leadership.slow_leader import SlowLeader
from dkv.leadership.transfers import Transfers
from dkv.net.peers import Peers
from dkv.placement.reports import NodeReport
from dkv.raft.storage.space import Room
from dkv.sharding.reconciler import Report
from dkv.sharding.wiring import Sharding


class Leadership:
    """Holds one node's components that move Raft leaderships to other nodes.

    The node must run the loops of ``slow_leader`` and ``low_disk``. The other components start by themselves.
    ``is_loaded`` returns whether large requests are waiting on this node.
    """

    def __init__(
        self,
        config: Config,
        sharding: Sharding,
        membership: Membership,
        pilot: AutopilotRunner,
        peers: Peers,
        *,
        call: Call,
        is_loaded: Callable[[], bool],
        rng: random.Random,
    ) -> None:
        self._zone = config.zone
        self._sharding = sharding
        self._membership = membership
        self._is_stopping = False
        host = sharding.host
        routing = sharding.routing
        home = routing.home.replica
        balancer = sharding.balancer
        self.link_monitor = links = LinkMonitor(routing, balancer.wake)
        followers = Followers(
            directory=routing.directory,
            membership=membership,
            call=call,
            ask_for_report=lambda node, deadline: routing.rpc.ask(node, Report(), NodeReport, deadline),
            is_up=peers.is_up,
            unstable=lambda: balancer.unstable,
            clock=routing.clock,
        )
        self.transfers = Transfers(host, home, followers, routing.clock)
        self.low_disk = LowDisk(host, home, self.transfers, pilot, routing.clock)
        self.slow_leader = SlowLeader(
            host,
            home,
            peers,
            knows_notices=lambda node: name_in(node) not in membership.lagging(features.SLOWNESS_NOTICES),
            may_lead=lambda: self.may_lead() and not links.cut,
            had_cut_link=links.had_cut_lately,
            is_loaded=is_loaded,
            may_transfer=config.on_slow_leader == "transfer",
            resign_s=2 * config.raft_options.election_timeout_max_s,  # An election with one split vote.
            clock=routing.clock,
            rng=rng,
        )
        routing.rpc.serve(Report, self._report)
        sharding.tasks.spawn(links.run())
        if config.on_cut_link == "transfer":
            sharding.tasks.spawn(avoid_cut_links(sharding, links))

    def may_lead(self) -> bool:
        """Return whether this node is fit to lead: it has free disk space, and is neither stopping nor leaving.

        The node includes the result in its reports to its peers.
        """
        has_disk_space = self._sharding.host.space.room() is Room.ALL
        return has_disk_space and not self._is_stopping and not self._membership.is_leaving

    async def stop(self) -> None:
        """Transfer all of this node's leaderships. From now on, the node reports to its peers that it is
        unfit to lead.
        """
        self._is_stopping = True
        await self.transfers.before_stop()

    async def _report(self, request: Report, deadline: float) -> NodeReport:
        links = self.link_monitor
        reconciler = self._sharding.reconciler
        return NodeReport(
            zone=self._zone,
            is_fit=self.may_lead(),
            groups=reconciler.group_reports(),
            load=self._sharding.load.rates,
            is_slow=self.slow_leader.is_avoided(),
            unreached=links.unreached(),
            cut=links.cut,
            new_replicas=reconciler.new_replicas(),
            had_cut_link=links.had_cut_lately(),
        )

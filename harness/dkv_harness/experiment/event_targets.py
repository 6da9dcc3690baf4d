"""Lets commands such as ``partition`` act on any system under test (a ``Target``), not only on dkv.

The faults are injected as in ``chaos``, through network namespaces and FUSE file systems. These mechanisms can be
controlled only by the process that started the system's nodes.
"""

import random
from collections.abc import Sequence

from dkv_harness.cluster.cluster import Cluster
from dkv_harness.cluster.operator import ON_LINKS
from dkv_harness.experiment.event_list import Event
from dkv_harness.experiment.target import Target
from dkv_harness.faults.disk import mounts
from dkv_harness.faults.injectors import network_kernel, relay
from dkv_harness.interfaces import Ability
from dkv_harness.systems.supervised.adapted import AdaptedSystem
from dkv_harness.systems.supervised.adapted_cluster import AdaptedCluster
from dkv_harness.systems.supervised.dkv import DkvSystem


def prepare_network(events: Sequence[Event], command: Sequence[str]) -> bool:
    """Prepare to run the nodes in network namespaces, if the ``events`` inject link faults and this machine allows it.

    Return whether the nodes will run in namespaces. If this process is not yet in the testbed's namespace, it
    re-executes itself in a new one by running ``command``. So ``command`` must be this process's own command line.
    """
    is_needed = any(event.definition.needs in ON_LINKS for event in events)
    if not is_needed or network_kernel.obstacle() or relay.obstacle():
        return False
    if not network_kernel.is_inside():
        network_kernel.enter_namespace(command)
    return True


def uses_fuse(events: Sequence[Event]) -> bool:
    """Whether the nodes will store their data on the testbed's FUSE file system.

    They will if one of the ``events`` is a disk fault and FUSE works on this machine.
    """
    return any(event.definition.needs is Ability.DISK for event in events) and mounts.obstacle() is None


def cluster_of(target: Target) -> Cluster:
    """Return the ``Cluster`` of a started target. Its methods block, so use it outside the event loop."""
    system = target.system
    if isinstance(system, DkvSystem):
        cluster = Cluster(system.run_dir, random.Random(), lambda _: None)
        cluster.places = system.cluster.places
    else:
        assert isinstance(system, AdaptedSystem), "the system is neither dkv nor one with an adapter"
        roster = system.run_dir.load()
        assert roster is not None, "the system was never started"
        cluster = AdaptedCluster(system.run_dir, roster, random.Random(), lambda _: None, system.adapter)
    cluster.operator = system.operator
    return cluster

"""Sets up network and disk delays for a benchmark's nodes, outside the nodes and so equally for every system.

For ``--round-trip``, the nodes run in a ``KernelNetwork``, whose relay delays the packets between them. For
``--flush``, each node runs under ``slow_flushes``. The load generator's own packets are not delayed.
"""

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass

from dkv_harness.errors import Refused
from dkv_harness.faults.injectors import network_kernel, relay, slow_flushes
from dkv_harness.faults.injectors.network_kernel import KernelNetwork

RELAY_COST = "One thread delays all packets between nodes. It takes CPU time, which lowers the throughput"


@dataclass(frozen=True, slots=True)
class Hosts:
    """The environment of a benchmark's nodes: their network, and a command prefix with which each node is started.

    The network is None if the nodes use the loopback interface.
    """

    kernel: KernelNetwork | None = None
    entry: tuple[str, ...] = ()


LOOPBACK = Hosts()


@contextmanager
def hosts_with(round_trip_s: float | None, flush_s: float | None, command: Sequence[str]) -> Iterator[Hosts]:
    """Yield an environment for nodes with these network and flush delays. Raises Refused if that is impossible here.

    For a round-trip delay, this process first re-executes ``command``, its own command line, in a new network
    namespace.
    """
    entry: tuple[str, ...] = ()
    if flush_s:
        _require("--flush", slow_flushes.obstacle())
        entry = slow_flushes.entry(flush_s)
    with ExitStack() as stack:
        kernel = None
        if round_trip_s:
            if not network_kernel.is_inside():
                _require("--round-trip", network_kernel.obstacle() or relay.obstacle())
                network_kernel.enter_namespace(command)
            kernel = stack.enter_context(closing(KernelNetwork(base_delay_s=round_trip_s / 2)))
        yield Hosts(kernel, entry)


def _require(flag: str, obstacle: str | None) -> None:
    if obstacle is not None:
        raise Refused(
            f"{flag} cannot be applied equally to all systems here: {obstacle}. To measure only dkv, use `dkv-harness "
            "measure`, which does not need this"
        )

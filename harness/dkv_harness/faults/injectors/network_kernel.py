"""The kernel's network: a network namespace for each node, and nft rules between them. Nodes need no support for it.

::

    n1: 10.0.0.1 ─veth─┐
    n2: 10.0.0.2 ─veth─┤ hub: the harness and its clients (10.0.0.254); forwards, and drops what is cut
    n3: 10.0.0.3 ─veth─┘

A loopback address for each node would not be enough: what a process sends over loopback comes from 127.0.0.1 unless it
binds another source address, which etcd cannot do and no system should have to.

A cut drops packets silently: established connections stall, and new ones cannot be made. A **one-way** cut applies to
packets, as in a real network: when a → b is cut, b's data still reaches a, but a's acknowledgements are lost, so b
retransmits and stalls when its congestion window is full (about 14 KB); no new connection is made either way. Clients
and the harness send from the hub, which no partition cuts off.

The packets of a *shaped* link (one with delay, loss or the like) are routed through ``relay``. For a link between a
node and CLIENTS, that applies only to the node's client port, so that the testbed still reaches its fault port.

The hub is a namespace too, so the machine's own network is never changed. Unless the user is root, it is created inside
a user namespace, which needs no privileges. Files, processes and unix sockets are the same inside.
"""

import asyncio
import os
import re
import shutil
import socket
import subprocess
import threading
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from dataclasses import replace
from pathlib import Path
from typing import NoReturn

from dkv_harness.cluster.access.links import Broken, both_ways
from dkv_harness.cluster.configuration import ports
from dkv_harness.cluster.configuration.roster import Place
from dkv_harness.errors import Refused
from dkv_harness.faults.injectors.relay import INTERFACE, Pair, Relay
from dkv_harness.interfaces import CLIENTS, Link, Shape
from dkv_harness.runtime import linux

# The hub's one nft table. Its set ``cut`` holds the (source, target) pairs whose packets are dropped.


TABLE = "ip dkv_harness"

SETUP = f"""\
table {TABLE} {{
  set cut {{ type ipv4_addr . ipv4_addr; }}
  set dropped {{ type ipv4_addr . ipv4_addr; flags dynamic; size 65535; }}
  chain between {{
    type filter hook forward priority 0; policy accept;
    ip saddr . ip daddr @cut update @dropped {{ ip saddr . ip daddr counter }} drop
  }}
}}
"""


def cut_script(pairs: Iterable[Pair]) -> str:
    """Return an nft script that cuts exactly these pairs of addresses. nft applies it atomically."""
    lines = [f"flush set {TABLE} cut"]
    if elements := ", ".join(f"{source} . {target}" for source, target in sorted(set(pairs))):
        lines.append(f"add element {TABLE} cut {{ {elements} }}")
    return "\n".join(lines) + "\n"


def dropped_in(listing: str) -> dict[Pair, int]:
    """Return the number of dropped packets for each pair, from the output of ``nft list set`` for ``dropped``."""
    found = re.findall(r"([\d.]+) \. ([\d.]+) counter packets (\d+)", listing)
    return {(source, target): int(packets) for source, target, packets in found}


def new_network() -> int:
    """Create an empty network namespace and return its descriptor. Raises OSError if the kernel does not allow it.

    The namespace exists as long as a thread is in it or a descriptor of it is open.
    """
    # This thread enters the new namespace and then returns to its own. A helper thread would not do: under Locust a
    # thread is a greenlet, and would move the whole process.
    home = linux.open_network()
    try:
        linux.unshare_network()
        try:
            return linux.open_network()
        finally:
            linux.enter_network(home)
    finally:
        os.close(home)


def inside[T](network: int, function: Callable[[], T]) -> T:
    """Call ``function`` inside the namespace ``network`` (a descriptor), and return its result.

    Sockets that the function creates belong to that namespace.
    """

    def enter_and_call() -> T:
        linux.enter_network(network)
        return function()

    # Invariant: a thread that has entered another namespace ends there and is never reused.
    with ThreadPoolExecutor(1, thread_name_prefix="namespace") as thread:
        return thread.submit(enter_and_call).result()


TOOL_S = 10.0
"""The timeout of one run of ``ip`` or ``nft``, which usually takes 10 ms."""
_OUTSIDE = "DKV_HARNESS_OUTSIDE"
"""The environment variable in which ``enter_namespace`` stores the id of the original network namespace.

``is_inside`` compares it with the current id, to verify that the process has left that namespace.
"""
_TOOLS = {"unshare": "util-linux", "nsenter": "util-linux", "ip": "iproute2", "ss": "iproute2", "nft": "nftables"}
"""The required programs, each with the Debian package that has it."""
_SYSTEM_PATH = os.defpath + ":/usr/sbin:/sbin"
"""Where to find the tools if the user's PATH lacks the administrator's commands."""
_TRIAL = f"""
set -e
ip link set lo up
ip link add trial0 type veth peer name trial1
echo 1 > {linux.IP_FORWARD}
nft -f - <<END
{SETUP}
END
unshare -n true
"""
"""A shell script that tests whether this machine supports the network namespaces and nft rules that are needed."""


def obstacle() -> str | None:
    """Test whether link faults can be injected with network namespaces on this machine. The test takes 0.1 s.

    Return None if they can. Otherwise return a message with the reason and a possible fix.
    """
    if not linux.has_networks():
        return "the kernel's network needs Linux"
    for tool, package in _TOOLS.items():
        if shutil.which(tool, path=_path()) is None:
            return f"{tool} is not installed (Debian: {package})"
    reasons = [_try(flags) for flags in _ways_in()]
    if None in reasons:
        return None
    return (
        f"a network namespace cannot be made: {reasons[-1]} (as root it works in most places; on Ubuntu also after "
        "`sudo sysctl -w kernel.apparmor_restrict_unprivileged_userns=0`)"
    )


def enter_namespace(command: Sequence[str]) -> NoReturn:
    """Replace this process with ``command``, running in a new network namespace.

    Raises Refused if network namespaces do not work on this machine (see ``obstacle``).
    """
    if (reason := obstacle()) is not None:
        raise Refused(reason)
    flags = next(flags for flags in _ways_in() if _try(flags) is None)
    environ = {**os.environ, _OUTSIDE: str(linux.network_number())}
    os.execve(tool("unshare"), ["unshare", *flags, "--", *command], environ)


def _leave_for_a_hub() -> None:
    if (reason := obstacle()) is not None:
        raise Refused(reason)
    try:
        linux.unshare_network()
    except OSError as error:
        raise Refused(
            f"this process may not make a network namespace ({error.strerror}). To allow that without root, start it "
            "in a user namespace, as in `unshare -r pytest`"
        ) from error


def is_inside() -> bool:
    """Whether this process was started by ``enter_namespace``. Only then may it change its network."""
    return linux.has_networks() and os.environ.get(_OUTSIDE, "") not in ("", str(linux.network_number()))


def tool(name: str) -> str:
    """Return the path of a program. Raises Refused if it is not installed."""
    path = shutil.which(name, path=_path())
    if path is None:
        raise Refused(f"{name} is not installed (Debian: {_TOOLS[name]})")
    return path


def run(*command: str, script: str) -> str:
    """Run a program with ``script`` as its input, and return its output. Raises Refused with its error message."""
    done = subprocess.run(
        [tool(command[0]), *command[1:]], input=script, capture_output=True, text=True, timeout=TOOL_S, check=False
    )
    if done.returncode != 0:
        raise Refused(f"{' '.join(command)} failed: {done.stderr.strip()}")
    return done.stdout


def _path() -> str:
    return os.pathsep.join([*os.get_exec_path(), _SYSTEM_PATH])


def _ways_in() -> list[list[str]]:
    """Return the sets of flags for ``unshare``, in the order in which to try them.

    Root first tries without a user namespace, because inside one the files of other users lose their owners.
    """
    return [["-n"], ["-rn"]] if os.geteuid() == 0 else [["-rn"]]


def _try(flags: Sequence[str]) -> str | None:
    command = [tool("unshare"), *flags, "sh", "-c", _TRIAL]
    environ = {**os.environ, "PATH": _path()}
    try:
        done = subprocess.run(command, capture_output=True, text=True, timeout=TOOL_S, env=environ, check=False)
    except (OSError, subprocess.TimeoutExpired) as error:
        return str(error)
    return None if done.returncode == 0 else (done.stderr.strip().splitlines() or ["no reason given"])[-1]


__all__ = ["KernelNetwork", "enter_namespace", "is_inside", "obstacle"]

HUB = "10.0.0.254"
POLLS_MAX = 30
POLL_S = 0.01
"""How many times to check whether a test datagram has arrived (POLLS_MAX), and the pause between checks (POLL_S).

The datagram crosses two virtual Ethernet links in microseconds. The rest of the time is a margin for a busy machine.
"""
TOKEN_BYTES = 8
RELAY_TABLE = 100
"""The number of the routing table that routes all packets to the relay."""
RELAY_PRIORITY = 100
LOCAL_PRIORITY = 1000
"""The priorities of two routing rules: one sends packets to the relay, and one delivers to local addresses.

The relay is the thread that delays and drops packets. Its rule must come first. By default the rule for local addresses
does, so packets to the clients would bypass the relay.
"""
MTU_BYTES = 1500
RELAYED_MTU_BYTES = 65_000
"""The MTU that is used if all traffic between nodes passes through the relay that delays and drops packets.

The relay spends time on every packet, so large packets are faster. The value is close to the MTU of loopback.
"""
CLIENT_PORTS = f"{ports.LOW.rest}-{ports.LOW.rest + ports.OFFSET_MAX + ports.OFFSET_STEP}"


class KernelNetwork:
    """A ``LinkInjector`` that runs each node in its own network namespace, and injects link faults in the kernel.

    A node's number determines its address: n7 has 10.0.0.7. Call ``close`` after the nodes have exited.
    """

    name = "kernel"

    def __init__(self, *, for_this_thread: bool = False, base_delay_s: float = 0.0) -> None:
        """Set up the current network namespace as the *hub*, which routes packets between the nodes' namespaces.

        Every link between nodes has the delay ``base_delay_s``, and injected delays are added to it.

        The machine's own network must never be changed. So this raises Refused unless the process was started by
        ``enter_namespace``. Alternatively, pass ``for_this_thread`` to create a new namespace as the hub. The calling
        thread, and all threads that it starts, then stay in that namespace permanently.
        """
        if for_this_thread:
            _leave_for_a_hub()
        elif not is_inside():
            raise Refused(
                "network faults through the kernel need a private network namespace: call enter_namespace() first"
            )
        self._networks: dict[str, int] = {}
        self._relay: Relay | None = None
        self._cuts = frozenset[Link]()
        self._shapes: Mapping[Link, Shape] = {}
        self._base_delay_s = base_delay_s
        self._mtu_bytes = RELAYED_MTU_BYTES if base_delay_s else MTU_BYTES
        self._relayed: set[Link] = set()
        self._lock = threading.Lock()
        run("ip", "-batch", "-", script=f"link set lo up\naddr add {HUB}/32 dev lo\n")
        Path(linux.IP_FORWARD).write_text("1")
        run("nft", "-f", "-", script=SETUP)

    @property
    def addresses(self) -> Mapping[str, str]:
        """The IP address of each node for which ``place`` has created a namespace."""
        return {name: f"10.0.0.{name.removeprefix('n')}" for name in self._networks}

    def place(self, number: int) -> Place:
        """Return the address and command prefix with which node ``number`` runs in its own network namespace.

        The namespace is created and connected to the testbed's namespace on first use.
        """
        name = f"n{number}"
        if name not in self._networks:
            self._networks[name] = new_network()
            self._wire(name)
            if self._base_delay_s:
                with self._lock:
                    self._route(self._shapes)
        return Place(self.addresses[name], tuple(self._entry(name)))

    def network(self, name: str) -> int:
        """A descriptor of the node's namespace."""
        return self._networks[name]

    def _wire(self, name: str) -> None:
        address = self.addresses[name]
        hub_side = f"hub-{name}"
        path = linux.path_of_network(self._networks[name])
        outside = (
            f"link add {hub_side} type veth peer name eth0 netns {path}",
            f"link set {hub_side} mtu {self._mtu_bytes} up",
            f"route add {address} dev {hub_side}",
        )
        inside = (
            "link set lo up",
            f"link set eth0 mtu {self._mtu_bytes} up",
            f"addr add {address}/32 dev eth0",
            f"route add {HUB} dev eth0",
            f"route add default via {HUB}",
        )
        run("ip", "-batch", "-", script="\n".join(outside) + "\n")
        run(*self._entry(name), tool("ip"), "-batch", "-", script="\n".join(inside) + "\n")

    def _entry(self, name: str) -> list[str]:
        return [tool("nsenter"), f"--net={linux.path_of_network(self._networks[name])}", "--"]

    def current(self) -> Broken:
        return Broken(self._cuts, self._shapes)

    def set_links(self, wanted: Broken) -> list[str]:
        """Replace all link faults with ``wanted``. Raises Refused.

        Applying the cuts takes one run of ``nft`` (about 10 ms), however many there are. Delay, loss and the like apply
        to packets, so TCP resends lost packets and restores their order.
        """
        if any(shape.messages for shape in wanted.shapes.values()):
            raise NotImplementedError(
                "the kernel cannot apply a fault to one type of message; that needs the nodes' own hook"
            )
        with self._lock:
            if wanted.cuts != self._cuts:
                run("nft", "-f", "-", script=cut_script(map(self._pair, wanted.cuts)))
                self._cuts = wanted.cuts
            if wanted.shapes != self._shapes:
                self._route(wanted.shapes)
        return []

    def _route(self, shapes: Mapping[Link, Shape]) -> None:
        if self._relay is None:
            self._relay = Relay()
            settings = Path(linux.IP_FORWARD).with_name("conf")
            for interface in ("all", INTERFACE):  # Relayed packets have the source address of a node or of the hub.
                (settings / interface / "rp_filter").write_text("0")
                (settings / interface / "accept_local").write_text("1")
            # With early demux, the kernel would not forward a packet that matches one of the hub's own sockets.
            settings.with_name("ip_early_demux").write_text("0")
            lines = [
                f"link set {INTERFACE} mtu {self._mtu_bytes} up",
                f"route add default dev {INTERFACE} table {RELAY_TABLE}",
                f"rule add priority {LOCAL_PRIORITY} table local",
                "rule del priority 0",
            ]
            run("ip", "-batch", "-", script="\n".join(lines) + "\n")
        relayed = self._with_base_delay(shapes)
        self._relay.shape({self._pair(link): shape for link, shape in relayed.items()})
        rules = [
            f"rule {'add' if link in relayed else 'del'} priority {RELAY_PRIORITY} {self._selector(link)} "
            f"table {RELAY_TABLE}\n"
            for link in sorted(self._relayed ^ relayed.keys())
        ]
        run("ip", "-batch", "-", script="".join(rules))
        self._shapes = shapes
        self._relayed = set(relayed)

    def _with_base_delay(self, shapes: Mapping[Link, Shape]) -> dict[Link, Shape]:
        relayed = dict(shapes)
        if self._base_delay_s:
            for link in both_ways(self._networks, self._networks):
                shape = shapes.get(link, Shape())
                relayed[link] = replace(shape, delay_s=shape.delay_s + self._base_delay_s)
        return relayed

    def _selector(self, link: Link) -> str:
        """Return the ``ip rule`` selector for the packets of this link."""
        source, target = link
        _, address = self._pair(link)
        if source == CLIENTS:
            return f"iif lo to {address} ipproto tcp dport {CLIENT_PORTS}"
        return f"iif hub-{source} to {address}" + (f" ipproto tcp sport {CLIENT_PORTS}" if target == CLIENTS else "")

    def effects(self, link: Link) -> int:
        """Return how many packets of this link the relay has delayed, dropped or duplicated so far."""
        return self._relay.effects[self._pair(link)] if self._relay else 0

    async def dropped(self, links: Iterable[Link]) -> dict[Link, int]:
        """Return, for each link, the number of packets that were dropped so far because the link was cut."""
        counts = dropped_in(await asyncio.to_thread(run, "nft", "list", "set", *TABLE.split(), "dropped", script=""))
        return {link: counts.get(self._pair(link), 0) for link in links}

    async def reset(self, name: str, *, of_clients: bool) -> int:
        """Reset TCP connections of the node ``name``, and return how many were reset.

        If ``of_clients`` is true, these are its connections with clients, and otherwise those with the other nodes. The
        result is 0 on a kernel without CONFIG_INET_DIAG_DESTROY, because ``ss`` lists only the connections that it has
        really closed.
        """
        others = [HUB] if of_clients else [address for node, address in self.addresses.items() if node != name]
        wanted = " or ".join(f"dst {address}" for address in others)
        command = (*self._entry(name), tool("ss"), "--kill", "--tcp", "--numeric", "--no-header")
        closed = await asyncio.to_thread(run, *command, "state", "established", f"( {wanted} )", script="")
        return len(closed.splitlines())

    async def heal(self) -> None:
        """Remove all link faults: cuts, and degradations such as delay or loss."""
        await asyncio.to_thread(self.set_links, Broken())

    def passes(self, links: Sequence[Link]) -> Mapping[Link, bool | None]:
        """Return whether each link currently passes traffic, by sending a test datagram over it.

        This also works for paused and dead nodes, because their network namespaces still exist.
        """
        unheard = {os.urandom(TOKEN_BYTES): link for link in links}
        with ExitStack() as stack:
            ends = {name: stack.enter_context(self._datagrams(name)) for name in set[str]().union(*links)}
            for token, (source, target) in unheard.items():
                ends[source].sendto(token, ends[target].getsockname())
            # Count polls and not time: if this process stalls, a deadline could pass with a datagram unread.
            for _ in range(POLLS_MAX):
                for _, target in [*unheard.values()]:
                    with suppress(BlockingIOError):
                        unheard.pop(ends[target].recv(TOKEN_BYTES), None)
                if not unheard:
                    break
                time.sleep(POLL_S)
        return {link: link not in unheard.values() for link in links}

    def _datagrams(self, name: str) -> socket.socket:
        made = inside(self._networks[name], lambda: socket.socket(socket.AF_INET, socket.SOCK_DGRAM))
        made.setblocking(False)
        made.bind((self.addresses[name], 0))
        return made

    def close(self) -> None:
        """Stop the relay and release the namespaces."""
        with self._lock:
            if self._relay is not None:
                self._relay.close()
                self._relay = None
        for network in self._networks.values():
            os.close(network)
        self._networks.clear()

    def _pair(self, link: Link) -> Pair:
        addresses = {**self.addresses, CLIENTS: HUB}
        return addresses[link[0]], addresses[link[1]]

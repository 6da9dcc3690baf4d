"""The kernel's network: each node in a network namespace of its own, and nft between them. No node need know of it.

::

    n1: 10.0.0.1 ─veth─┐
    n2: 10.0.0.2 ─veth─┤ hub: the harness and its clients (10.0.0.254); forwards, and drops what is cut
    n3: 10.0.0.3 ─veth─┘

A namespace each, and not only an address of loopback each: what a process sends over loopback comes from 127.0.0.1
unless it binds another source, which etcd cannot and nobody should have to.

A cut drops packets: established connections fall silent, new ones are not made, nobody is told. **One way** means
packets, as in a real network: when a → b is cut, b's data still reaches a, but a's acknowledgements are lost, so b
sends again and again and stalls when its congestion window is full (about 14 KB); no new connection is made either
way. Clients and the harness speak from the hub, which no partition cuts off.

The packets of a link that is shaped are routed through ``relay``. Of a link with CLIENTS these are only the packets of
the node's port for clients, so the testbed still reaches its fault port.
"""

from __future__ import annotations

import asyncio
import functools
import os
import re
import shutil
import socket
import subprocess
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NoReturn, TypeVar

from dkv.runtime import linux
from dkv_harness.cluster import ports
from dkv_harness.cluster.roster import Place
from dkv_harness.errors import Refused
from dkv_harness.system import CLIENTS, Link, Shape
from dkv_harness.systems.relay import INTERFACE, Pair, Relay

# What the kernel's packet filter is told: scripts for ``nft``, as text.
#
# Pure. One table between the nodes, with a set of (source, target) pairs that are silent. A script is one transaction:
# every packet meets the old state or the new one.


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
    """Exactly these pairs are silent."""
    lines = [f"flush set {TABLE} cut"]
    if elements := ", ".join(f"{source} . {target}" for source, target in sorted(set(pairs))):
        lines.append(f"add element {TABLE} cut {{ {elements} }}")
    return "\n".join(lines) + "\n"


def dropped_in(listing: str) -> dict[Pair, int]:
    """How many packets of each pair were dropped, by what ``nft list set`` prints of the set ``dropped``."""
    found = re.findall(r"([\d.]+) \. ([\d.]+) counter packets (\d+)", listing)
    return {(source, target): int(packets) for source, target, packets in found}


# Network namespaces of this process's making.
#
# A namespace lives as long as somebody is in it or holds its descriptor. Invariant: a thread that entered another
# namespace ends there; it is never lent to anybody else.


T = TypeVar("T")


def new_network() -> int:
    """A descriptor of a fresh, empty network namespace. OSError where the kernel does not allow it."""

    def leave_for_a_new_one() -> int:
        linux.unshare_network()
        return linux.open_network()

    return _in_a_thread(leave_for_a_new_one)


def inside(network: int, function: Callable[[], T]) -> T:
    """What ``function`` returns or raises, called in that namespace: the sockets that it makes belong there."""

    def enter_and_call() -> T:
        linux.enter_network(network)
        return function()

    return _in_a_thread(enter_and_call)


def _in_a_thread(function: Callable[[], T]) -> T:
    # A new one each time: it ends in another namespace than it began in.
    with ThreadPoolExecutor(1, thread_name_prefix="namespace") as thread:
        return thread.submit(function).result()


# The network namespace in which a whole run takes place: whether one can be had here, and how to get into it.
#
# A user namespace goes around it unless we are root, so that nobody needs to be; nothing of the machine's own network
# is touched either way. Files, processes and unix sockets are the same inside.


TOOL_S = 10.0
"""For one ``ip`` or ``nft``, which takes 10 ms."""
_OUTSIDE = "DKV_HARNESS_OUTSIDE"
"""In the environment inside: the number of the namespace that we came from."""
_TOOLS = {"unshare": "util-linux", "nsenter": "util-linux", "ip": "iproute2", "ss": "iproute2", "nft": "nftables"}
"""Program → the Debian package that has it."""
_SYSTEM_PATH = os.defpath + ":/usr/sbin:/sbin"
"""Where they are for users whose PATH has no administrator's commands."""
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
"""Everything that the kernel's network will need."""


def available() -> str | None:
    """None if it works on this machine, else why not and what would help. Tried, not guessed: takes 0.1 s."""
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
    """Become ``command`` (a whole command line) in a fresh namespace. Raises Refused where it is not ``available``."""
    if (reason := available()) is not None:
        raise Refused(reason)
    flags = next(flags for flags in _ways_in() if _try(flags) is None)
    environ = {**os.environ, _OUTSIDE: str(linux.network_number())}
    os.execve(tool("unshare"), ["unshare", *flags, "--", *command], environ)


def _leave_for_a_hub() -> None:
    if (reason := available()) is not None:
        raise Refused(reason)
    try:
        linux.unshare_network()
    except OSError as error:
        raise Refused(
            f"this process may not make a network namespace ({error.strerror}). That needs no root if it is started "
            "in a user namespace, as by `unshare -r pytest`"
        ) from error


def is_inside() -> bool:
    """Whether this process came through ``enter_namespace``: only then may it change what its network does."""
    return linux.has_networks() and os.environ.get(_OUTSIDE, "") not in ("", str(linux.network_number()))


def tool(name: str) -> str:
    """Where the program is. Raises Refused."""
    path = shutil.which(name, path=_path())
    if path is None:
        raise Refused(f"{name} is not installed (Debian: {_TOOLS[name]})")
    return path


def run(*command: str, script: str) -> str:
    """Run a program on ``script``, its input, and return its output. Raises Refused with what it said."""
    done = subprocess.run(
        [tool(command[0]), *command[1:]], input=script, capture_output=True, text=True, timeout=TOOL_S, check=False
    )
    if done.returncode != 0:
        raise Refused(f"{' '.join(command)} failed: {done.stderr.strip()}")
    return done.stdout


def _path() -> str:
    return os.pathsep.join([*os.get_exec_path(), _SYSTEM_PATH])


def _ways_in() -> list[list[str]]:
    """Root's own way first: inside a user namespace files of other users are nobody's."""
    return [["-n"], ["-rn"]] if os.geteuid() == 0 else [["-rn"]]


def _try(flags: Sequence[str]) -> str | None:
    command = [tool("unshare"), *flags, "sh", "-c", _TRIAL]
    environ = {**os.environ, "PATH": _path()}
    try:
        done = subprocess.run(command, capture_output=True, text=True, timeout=TOOL_S, env=environ, check=False)
    except (OSError, subprocess.TimeoutExpired) as error:
        return str(error)
    return None if done.returncode == 0 else (done.stderr.strip().splitlines() or ["no reason given"])[-1]


__all__ = ["KernelNetwork", "available", "enter_namespace", "is_inside"]

HUB = "10.0.0.254"
LOOKS, LOOK_S = 30, 0.01
"""For a datagram over two veths: it takes microseconds; a busy machine may need the rest."""
TOKEN_BYTES = 8
RELAY_TABLE = 100
"""The routing table that leads everything to the relay."""
RELAY_PRIORITY, LOCAL_PRIORITY = 100, 1000
"""Of routing rules. The hub's own addresses would otherwise come first, and what is for clients never be relayed."""
CLIENT_PORTS = f"{ports.LOW.rest}-{ports.LOW.rest + ports.OFFSET_MAX + ports.OFFSET_STEP}"


class KernelNetwork:
    """See ``system.Network``. Nodes are numbered as in the roster: n7 is 10.0.0.7. Close it when they have ended."""

    name = "kernel"

    def __init__(self, *, for_this_thread: bool = False) -> None:
        """Makes this namespace the hub. Raises Refused outside of one: the machine's own network is never changed.

        ``for_this_thread``: the hub is a new namespace, which this thread and those that it starts never leave.
        """
        if for_this_thread:
            _leave_for_a_hub()
        elif not is_inside():
            raise Refused("the kernel's network is changed inside a namespace only (enter_namespace)")
        self._networks: dict[str, int] = {}
        self._relay: Relay | None = None
        self._relayed: set[Link] = set()
        self._teller = ThreadPoolExecutor(1, "nft")  # one: a later word must not overtake an earlier one
        run("ip", "-batch", "-", script=f"link set lo up\naddr add {HUB}/32 dev lo\n")
        Path(linux.IP_FORWARD).write_text("1")
        run("nft", "-f", "-", script=SETUP)

    @property
    def addresses(self) -> Mapping[str, str]:
        """Node → address, of all that ever got a place here."""
        return {name: f"10.0.0.{name.removeprefix('n')}" for name in self._networks}

    def place(self, number: int) -> Place:
        """A namespace for node ``number``, wired to the hub; always the same for one number."""
        name = f"n{number}"
        if name not in self._networks:
            self._networks[name] = new_network()
            self._wire(name)
        return Place(self.addresses[name], tuple(self._entry(name)))

    def network(self, name: str) -> int:
        """A descriptor of the node's namespace."""
        return self._networks[name]

    def _wire(self, name: str) -> None:
        address, hub_side, path = self.addresses[name], f"hub-{name}", linux.path_of_network(self._networks[name])
        outside = (
            f"link add {hub_side} type veth peer name eth0 netns {path}",
            f"link set {hub_side} up",
            f"route add {address} dev {hub_side}",
        )
        inside = (
            "link set lo up",
            "link set eth0 up",
            f"addr add {address}/32 dev eth0",
            f"route add {HUB} dev eth0",
            f"route add default via {HUB}",
        )
        run("ip", "-batch", "-", script="\n".join(outside) + "\n")
        run(*self._entry(name), tool("ip"), "-batch", "-", script="\n".join(inside) + "\n")

    def _entry(self, name: str) -> list[str]:
        return [tool("nsenter"), f"--net={linux.path_of_network(self._networks[name])}", "--"]

    async def cut(self, links: Sequence[Link]) -> None:
        """See ``system.Network``; one ``nft`` whatever the number of links (about 10 ms)."""
        await self._tell(cut_script(map(self._pair, links)))

    async def shape(self, shapes: Mapping[Link, Shape]) -> None:
        """Of packets, not of messages: TCP sends again what is lost, and puts the rest in order. Raises Refused."""
        if any(shape.messages for shape in shapes.values()):
            raise NotImplementedError("the kernel's network knows no kinds of messages; the nodes' own hook does")
        await asyncio.get_running_loop().run_in_executor(self._teller, self._route, dict(shapes))

    def _route(self, shapes: Mapping[Link, Shape]) -> None:
        if not shapes and not self._relayed:
            return
        if self._relay is None:
            self._relay = Relay()
            settings = Path(linux.IP_FORWARD).with_name("conf")
            for interface in ("all", INTERFACE):  # Its packets have the addresses of nodes, or the hub's own.
                (settings / interface / "rp_filter").write_text("0")
                (settings / interface / "accept_local").write_text("1")
            # The kernel forwards no packet for which it has already found a socket of its own.
            settings.with_name("ip_early_demux").write_text("0")
            lines = [
                f"link set {INTERFACE} up",
                f"route add default dev {INTERFACE} table {RELAY_TABLE}",
                f"rule add priority {LOCAL_PRIORITY} table local",
                "rule del priority 0",
            ]
            run("ip", "-batch", "-", script="\n".join(lines) + "\n")
        self._relay.shape({self._pair(link): shape for link, shape in shapes.items()})
        rules = [
            f"rule {'add' if link in shapes else 'del'} priority {RELAY_PRIORITY} {self._selector(link)} "
            f"table {RELAY_TABLE}\n"
            for link in sorted(self._relayed ^ shapes.keys())
        ]
        run("ip", "-batch", "-", script="".join(rules))
        self._relayed = set(shapes)

    def _selector(self, link: Link) -> str:
        """The packets of this link, in the words of ``ip rule``."""
        (source, target), (_, address) = link, self._pair(link)
        if source == CLIENTS:
            return f"iif lo to {address} ipproto tcp dport {CLIENT_PORTS}"
        return f"iif hub-{source} to {address}" + (f" ipproto tcp sport {CLIENT_PORTS}" if target == CLIENTS else "")

    def effects(self, link: Link) -> int:
        """How many packets of this link were late, lost or doubled so far."""
        return self._relay.effects[self._pair(link)] if self._relay else 0

    async def dropped(self, links: Iterable[Link]) -> dict[Link, int]:
        """How many packets the cuts of each link have dropped so far."""
        counts = dropped_in(await asyncio.to_thread(run, "nft", "list", "set", *TABLE.split(), "dropped", script=""))
        return {link: counts.get(self._pair(link), 0) for link in links}

    async def reset(self, name: str, *, of_clients: bool) -> int:
        """Reset the node's TCP connections with clients, or else with the other nodes. Returns how many there were.

        ``ss`` lists only what it has closed, so a kernel without CONFIG_INET_DIAG_DESTROY gives 0.
        """
        others = [HUB] if of_clients else [address for node, address in self.addresses.items() if node != name]
        wanted = " or ".join(f"dst {address}" for address in others)
        command = (*self._entry(name), tool("ss"), "--kill", "--tcp", "--numeric", "--no-header")
        closed = await asyncio.to_thread(run, *command, "state", "established", f"( {wanted} )", script="")
        return len(closed.splitlines())

    async def heal(self) -> None:
        """See ``system.Network``."""
        await self.cut(())
        await self.shape({})

    async def passes(self, links: Sequence[Link]) -> Mapping[Link, bool | None]:
        """Tried: whether a datagram gets over each link. Paused and dead nodes' too: their namespaces live."""
        return dict(zip(links, await asyncio.gather(*(self._passes(*link) for link in links)), strict=True))

    async def _passes(self, source: str, target: str) -> bool:
        token = os.urandom(TOKEN_BYTES)
        with self._datagrams(source) as voice, self._datagrams(target) as ear:
            voice.sendto(token, ear.getsockname())
            for _ in range(LOOKS):  # not until a time: whoever stands still would find it over, and the datagram there
                try:
                    return ear.recv(TOKEN_BYTES) == token
                except BlockingIOError:
                    await asyncio.sleep(LOOK_S)
        return False

    def _datagrams(self, name: str) -> socket.socket:
        made = inside(self._networks[name], lambda: socket.socket(socket.AF_INET, socket.SOCK_DGRAM))
        made.setblocking(False)
        made.bind((self.addresses[name], 0))
        return made

    def close(self) -> None:
        """Let the namespaces go."""
        self._teller.shutdown()
        if self._relay is not None:
            self._relay.close()
            self._relay = None
        for network in self._networks.values():
            os.close(network)
        self._networks.clear()

    def _pair(self, link: Link) -> Pair:
        addresses = {**self.addresses, CLIENTS: HUB}
        return addresses[link[0]], addresses[link[1]]

    async def _tell(self, script: str) -> None:
        told = functools.partial(run, "nft", "-f", "-", script=script)
        await asyncio.get_running_loop().run_in_executor(self._teller, told)

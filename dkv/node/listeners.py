"""Binds a node's three ports (REST, Raft, gossip), and determines the addresses that it advertises.

A node that was given port 0 reuses the port of its last run, so that all nodes can be restarted at once and still find
each other.

Host names are advertised unresolved, so that peers look them up at each dial. Only gossip needs an IP address. A
container's own name often becomes resolvable only some seconds after it starts, or at first resolves to the previous
container, so a starting node retries the look-up.
"""

import asyncio
import logging
import socket
from collections.abc import Awaitable, Callable
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Annotated, Final, NamedTuple

import msgspec

from dkv.config import Config, Endpoint
from dkv.errors import StartupError
from dkv.gossip.agent.names import NotFound, choose_own, ips_of, is_local
from dkv.gossip.agent.sockets import Sockets
from dkv.gossip.agent.sockets import bind as bind_gossip
from dkv.gossip.wire.particulars import Address as GossipAddress
from dkv.net.door import bind
from dkv.protocol.addresses import Address, is_loopback, is_name
from dkv.runtime.files import OS_FILES, Files, replace_file

NAME_TIMEOUT_S: Final = 60.0
"""How long a starting node keeps trying to resolve its own host name.

This is twice the time for which Kubernetes' name servers cache an answer. If the name still does not resolve after
that, it is probably mistyped.
"""

NAME_RETRY_S: Final = 0.5
"""The pause between two look-ups. It hardly delays a start, and puts no noticeable load on a name server."""

Serve = Callable[[str, int], Awaitable[int]]
"""Serves HTTP on a host and port, and returns the real port. Raises ``StartupError``."""

log = logging.getLogger(__name__)


class Listeners(NamedTuple):
    """The addresses that a node advertises, and its bound Raft and gossip sockets.

    There is no HTTP socket here, because the HTTP server is already running.
    """

    rest: Address
    raft: Address
    gossip: GossipAddress
    raft_socket: socket.socket
    gossip_sockets: Sockets


async def listen(config: Config, serve: Serve, raft_socket: socket.socket | None, files: Files) -> Listeners:
    """Bind the REST, Raft and gossip ports, start serving HTTP, and save the port numbers for the next start.

    Pass ``raft_socket`` if the Raft port is already bound. Raises ``StartupError``.
    """
    path = config.data_dir / "ports.json"
    endpoints = config.endpoints
    before = load_ports(path)
    hosts = {
        service: await _with_retries(f"--{service} {each.listen}", partial(_bindable, each.listen.host))
        for service, each in endpoints.items()
    }
    with ExitStack() as unless_done:
        raft = raft_socket or listen_preferring_last_port(config.raft.port, before.raft, partial(bind, hosts["raft"]))
        unless_done.callback(raft.close)
        rest_port = await _serve_preferring_last_port(serve, hosts["rest"], config.rest.port, before.rest)
        gossip = listen_preferring_last_port(
            config.gossip.port, before.gossip, lambda port: bind_gossip(GossipAddress(hosts["gossip"], port))
        )
        unless_done.callback(gossip.close)
        ports = Ports(rest_port, raft.getsockname()[1], gossip.address.port)
        save_ports(path, ports, files)
        advertised = await _gossip_address(endpoints["gossip"], gossip.address)
        unless_done.pop_all()
    return Listeners(endpoints["rest"].told(ports.rest), endpoints["raft"].told(ports.raft), advertised, raft, gossip)


async def _serve_preferring_last_port(serve: Serve, host: str, wanted: int, before: int) -> int:
    if not wanted and before:
        with suppress(StartupError):
            return await serve(host, before)
    return await serve(host, wanted)


async def _bindable(host: str) -> str:
    """Return the host name or IP address to bind for ``host``.

    This is normally ``host`` itself. If ``host`` resolves to addresses of both this machine and others, it is the first
    address of this machine. Raises ``NotFound`` if none of the addresses belongs to this machine.
    """
    if not is_name(host):
        return host
    ips = await ips_of(host)
    local = [ip for ip in ips if is_local(ip)]
    if not local:
        raise NotFound(f"it resolves to {', '.join(ips)}, which is not this machine")
    return host if local == ips else local[0]


async def _gossip_address(endpoint: Endpoint, bound: GossipAddress) -> GossipAddress:
    host, port = endpoint.told(bound.port)

    async def own() -> str:
        ips = await ips_of(host)
        return choose_own(ips, bound.host) if is_name(host) else ips[0]

    ip = bound.host if host == endpoint.listen.host else await _with_retries(f"the advertised name {host}", own)
    if is_loopback(ip) and not is_loopback(host):
        log.warning(
            "%s resolves to the loopback address %s, which no other host can reach: give --advertise-gossip an IP "
            "address",
            host,
            ip,
        )
    return GossipAddress(ip, port)


async def _with_retries(what: str, look_up: Callable[[], Awaitable[str]]) -> str:
    loop = asyncio.get_running_loop()
    give_up = loop.time() + NAME_TIMEOUT_S
    has_warned = False
    while True:
        try:
            return await look_up()
        except NotFound as error:
            if loop.time() >= give_up:
                raise StartupError(
                    f"{what}: {error} (retried for {NAME_TIMEOUT_S:g} s). The data are untouched; correct the name, "
                    "or give an IP address."
                ) from None
            if not has_warned:
                log.warning("%s: %s; waiting for it, up to %g s", what, error, NAME_TIMEOUT_S)
                has_warned = True
        await asyncio.sleep(NAME_RETRY_S)


Port = Annotated[int, msgspec.Meta(ge=0, le=65535)]

log = logging.getLogger(__name__)


class Ports(msgspec.Struct, frozen=True):
    """The ports of a node's last run, as saved in ``ports.json``. 0 means that none is known."""

    rest: Port = 0
    raft: Port = 0
    gossip: Port = 0


def load_ports(path: Path) -> Ports:
    """Read what ``save_ports`` wrote. All ports are 0 if the file is missing or unreadable."""
    try:
        return msgspec.json.decode(path.read_bytes(), type=Ports)
    except OSError, msgspec.DecodeError, UnicodeDecodeError:
        return Ports()


def save_ports(path: Path, ports: Ports, files: Files = OS_FILES) -> None:
    """Save the ports for the next start. A failure is only logged: at worst the peers have to find this node again."""
    if load_ports(path) == ports:
        return
    try:
        replace_file(files, path, msgspec.json.encode(ports))
    except OSError as error:
        log.warning("%s could not be written, which does not affect the data: %s", path, error)


def listen_preferring_last_port[T](wanted: int, before: int, listen: Callable[[int], T]) -> T:
    """Call ``listen`` with port ``wanted``. If that is 0, try the previous port ``before`` first.

    Raises ``StartupError``.
    """
    if not wanted and before:
        with suppress(StartupError):
            return listen(before)
    return listen(wanted)

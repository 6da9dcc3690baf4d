"""What the kernel's network does to real sockets: run as a program, it goes into a namespace and prints what it saw."""

import asyncio
import json
import socket
import sys
import time
from typing import Any

from dkv_harness.cluster.access.links import Broken
from dkv_harness.cluster.configuration import ports
from dkv_harness.faults.injectors import network_kernel, relay
from dkv_harness.faults.injectors.network_kernel import KernelNetwork, enter_namespace, is_inside
from dkv_harness.interfaces import CLIENTS, Shape

SILENCE_S = 0.5
"""After which what has not come will not; over two veths it takes microseconds."""
DELAY_S = 0.1
HEALED_S = 30.0
"""For TCP to send again what was lost: its timer doubles, from 0.2 s."""


async def connected(network: KernelNetwork, a: str, b: str) -> tuple[socket.socket, socket.socket]:
    """A connection from a to b, each end in its own namespace."""
    loop = asyncio.get_running_loop()
    listener = network_kernel.inside(network.network(b), lambda: socket.create_server((network.addresses[b], 0)))
    listener.setblocking(False)
    with listener:
        dialler = network_kernel.inside(network.network(a), lambda: socket.create_connection(listener.getsockname()))
        dialler.setblocking(False)
        accepted, _ = await loop.sock_accept(listener)
        accepted.setblocking(False)
        return dialler, accepted


async def hears(end: socket.socket, timeout_s: float) -> str:
    try:
        async with asyncio.timeout(timeout_s):
            return (await asyncio.get_running_loop().sock_recv(end, 100)).decode()
    except TimeoutError:
        return "silence"


async def between_client_and_node(network: KernelNetwork, port: int) -> list[Any]:
    """What each end hears while n1's replies are dropped, and then while both directions are slow."""
    address = (network.addresses["n1"], port)
    with (
        network_kernel.inside(network.network("n1"), lambda: socket.create_server(address)) as listener,
        socket.create_connection(address) as client,
        listener.accept()[0] as node,
    ):
        client.setblocking(False)
        node.setblocking(False)
        network.set_links(Broken(network.current().cuts, {("n1", CLIENTS): Shape(loss=1.0)}))
        client.send(b"write")
        node.send(b"done")
        heard: list[Any] = [await hears(node, HEALED_S), await hears(client, SILENCE_S)]
        network.set_links(
            Broken(network.current().cuts, dict.fromkeys([("n1", CLIENTS), (CLIENTS, "n1")], Shape(delay_s=DELAY_S)))
        )
        heard += [await hears(client, HEALED_S)] if "silence" in heard else []
        for sender, receiver in ((client, node), (node, client)) if "silence" in heard else ():
            sent_s = time.monotonic()
            sender.send(b"late")
            heard += [await hears(receiver, HEALED_S), time.monotonic() - sent_s >= DELAY_S]
        network.set_links(Broken(network.current().cuts, {}))
        return heard


async def trial() -> dict[str, Any]:
    seen: dict[str, Any] = {}
    network = KernelNetwork()
    places = [network.place(number) for number in (1, 2, 3)]
    seen["hosts"] = [place.host for place in places]
    links = [(a, b) for a in ("n1", "n2", "n3") for b in ("n1", "n2", "n3") if a != b]
    n1, n2 = await connected(network, "n1", "n2")
    seen["source"] = n2.getpeername()[0]

    def silent(passes: Any) -> list[str]:
        return [f"{a}>{b}" for a, b in links if not passes[a, b]]

    seen["before"] = silent(network.passes(links))
    network.set_links(Broken(frozenset([("n1", "n2")])))
    seen["one way"] = silent(network.passes(links))
    before = await network.dropped(links)
    n1.send(b"lost")
    seen["n2 hears"] = await hears(n2, SILENCE_S)
    seen["dropped"] = [f"{a}>{b}" for (a, b), count in (await network.dropped(links)).items() if count > before[a, b]]
    n2.send(b"heard")
    seen["n1 hears"] = await hears(n1, HEALED_S)
    network.set_links(Broken(frozenset([("n1", "n3"), ("n3", "n1")])))
    seen["other pair"] = silent(network.passes(links))
    seen["n2 hears at last"] = await hears(n2, HEALED_S)
    if relay.obstacle() is None:
        network.set_links(Broken(network.current().cuts, {("n2", "n3"): Shape(loss=1.0)}))
        seen["lossy"] = silent(network.passes(links))
        network.set_links(Broken(network.current().cuts, {("n1", "n2"): Shape(delay_s=DELAY_S)}))
        sent_s = time.monotonic()
        n1.send(b"late")
        seen["delayed"] = [await hears(n2, HEALED_S), time.monotonic() - sent_s >= DELAY_S]
        seen["effects"] = [f"{a}>{b}" for a, b in links if network.effects((a, b))]
        seen["client"] = await between_client_and_node(network, ports.LOW.rest + 1)
        seen["fault port"] = await between_client_and_node(network, ports.LOW.fault + 1)
        network.set_links(Broken(network.current().cuts, {("n2", "n3"): Shape(loss=1.0)}))
    await network.heal()
    seen["healed"] = silent(network.passes(links))
    counts = [await network.reset("n1", of_clients=of_clients) for of_clients in (True, False)]
    try:
        await hears(n2, HEALED_S if counts[1] else 0.0)
        is_reset = False
    except ConnectionResetError:
        is_reset = True
    seen["a reset is counted if it happens"] = counts == [0, is_reset]  # Not every kernel can do it.
    n1.close()
    n2.close()
    network.close()
    return seen


def main() -> None:
    if not is_inside():
        enter_namespace([sys.executable, __file__])
    print(json.dumps(asyncio.run(trial())))


if __name__ == "__main__":
    main()

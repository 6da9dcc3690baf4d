"""Passes answered requests to the samples that are being taken. While there is none, it is not called.

Invariant: a request counts at the node that its client has reached, and only there. A forwarded request is left out at
the leader, and a redirect is left out where it is sent.
"""

from collections.abc import Mapping, Sequence
from urllib.parse import unquote

from dkv.api.exchange import AUTHORIZATION, FORWARDED_FOR, USER_AGENT, Exchange
from dkv.api.guard import Guard
from dkv.api.proxies import TrustedProxies
from dkv.api.response import Response
from dkv.api.top.sample import NodeSample, client_key
from dkv.errors import Unauthorized
from dkv.protocol.auth import ANYBODY
from dkv.protocol.client_names import NAME_BYTES_MAX
from dkv.protocol.command_names import CommandName


class Sampling:
    """The ``samples`` that one node is taking."""

    def __init__(self, guard: Guard, proxies: TrustedProxies) -> None:
        self.samples: list[NodeSample] = []
        self._guard = guard
        self._proxies = proxies

    def add(self, exchange: Exchange, command: CommandName, response: Response) -> None:
        client = self.client_of(exchange.headers, exchange.client())
        size_bytes = len(exchange.content or b"") + len(response.body)
        keys = keys_of(exchange)
        prefix = "" if keys else exchange.parameters.get("prefix", "")
        for sample in self.samples:
            sample.add(client, command, response.status, size_bytes, keys, prefix)

    def client_of(self, headers: Mapping[str, str], peer: str) -> str:
        """Identify the client that has sent ``headers`` on a connection from the address ``peer``.

        The token is looked up here, because an overloaded node refuses a request before it looks at the token.
        """
        try:
            grant = self._guard.grant_of(headers.get(AUTHORIZATION, ""))
        except Unauthorized:
            grant = ANYBODY
        behind = headers.get(FORWARDED_FOR)
        address = "" if behind is None else self._proxies.client_behind(peer, behind, is_forwarded=False)
        agent = headers.get(USER_AGENT, "")[:NAME_BYTES_MAX]
        return client_key("" if grant is ANYBODY else grant.name, address or peer, agent)


def keys_of(exchange: Exchange) -> Sequence[str]:
    """Return the keys or the lock that a command names, as far as the node has understood the request."""
    if exchange.read_keys:
        return exchange.read_keys
    if exchange.commands:
        return [command.key for command in exchange.commands]
    key = exchange.parameters.get("key") or unquote(exchange.argument)
    return (key,) if key else ()

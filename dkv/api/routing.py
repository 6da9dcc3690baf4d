"""The routing table, which maps a method and a path to a handler. Pure.

A path is either exact, or a prefix followed by a name. The handler of GET serves HEAD too, and its reply is then sent
without the body.
"""

from collections.abc import Awaitable, Callable, Mapping
from enum import Enum, auto
from typing import Final

import msgspec

from dkv.api.exchange import Exchange
from dkv.api.response import Response
from dkv.errors import RouteNotFound
from dkv.runtime.counters import RouteMeter
from dkv.runtime.metrics import Metrics

Handler = Callable[[Exchange], Awaitable[Response]]

UNMATCHED: Final = "unmatched"
"""The metrics' label for requests without a route. Arbitrary paths must not become labels."""


class Need(Enum):
    """The authorization that a route requires. The handlers of keys check a token's prefixes themselves."""

    NOTHING = auto()
    PROBE = auto()
    """For health probes and metrics: nothing is required, not even TLS, unless ``Policy.guards_probes`` is set."""
    TOKEN = auto()
    ADMIN_TO_CHANGE = auto()
    """GET and HEAD accept any valid token. The other methods require an admin's token."""
    ADMIN = auto()


class Resource(msgspec.Struct, frozen=True):
    """One path template, with a handler for each HTTP method.

    - ``always``: a GET is served even when the node is overloaded or shutting down, so that operators can see why.
    - ``is_conditional``: the handlers honour ``If-Match`` and ``If-None-Match``.
    - ``is_for_leader``: an admin's changes are served by the leader, whichever node gets them. This must not be set for
      a request about the node that gets it.
    - ``need``: the authorization that a request needs. The default is an admin's token, so that no route is left open
      by oversight.
    """

    template: str
    methods: Mapping[str, Handler]
    always: bool = False
    is_conditional: bool = False
    need: Need = Need.ADMIN
    is_for_leader: bool = False


class Route(msgspec.Struct, frozen=True):
    """A resource, prepared for serving. ``allow`` is the value of its ``Allow`` header."""

    template: str
    handlers: Mapping[str, Handler]
    allow: str
    always: bool
    is_conditional: bool
    need: Need
    is_for_leader: bool
    meter: RouteMeter

    @property
    def may_use_reserve(self) -> bool:
        """Whether the route may be served on a connection beyond the connection limit.

        That holds for the routes for probes, operators and joining nodes, but not for keys, locks and the API
        documentation.
        """
        return self.always if self.need is Need.TOKEN else self.need is not Need.NOTHING


class Routes:
    """Finds the route of a request."""

    def __init__(self, resources: list[Resource], metrics: Metrics) -> None:
        self._exact: dict[str, Route] = {}
        self._prefixes: list[tuple[str, Route]] = []
        self.unmatched = metrics.route(UNMATCHED)
        for resource in resources:
            handlers = dict(resource.methods)
            if "GET" in handlers:
                handlers["HEAD"] = handlers["GET"]
            template = resource.template
            allow = ", ".join(sorted(handlers))
            meter = metrics.route(template)
            route = Route(
                template,
                handlers,
                allow,
                resource.always,
                resource.is_conditional,
                resource.need,
                resource.is_for_leader,
                meter,
            )
            prefix, brace, _ = template.partition("{")
            if brace:
                self._prefixes.append((prefix, route))
            else:
                self._exact[template] = route

    def find(self, exchange: Exchange) -> Route:
        """Find the route of ``exchange.target``, and set its ``argument``. Raises ``RouteNotFound``."""
        route = self._exact.get(exchange.target)
        if route is not None:
            return route
        path = exchange.target.partition("?")[0]
        route = self._exact.get(path)
        if route is not None:
            return route
        for prefix, route in self._prefixes:
            if path.startswith(prefix):
                exchange.argument = path[len(prefix) :]
                return route
        keys = "A key goes into the path, as /v1/kv/KEY. " if path.startswith("/v1") else ""
        raise RouteNotFound(f"There is nothing at {path[:200]!r}. {keys}GET / lists the endpoints.")

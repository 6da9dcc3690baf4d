"""``GET /v1/top``: who causes the load, over all nodes.

The node that is asked has every member take a sample, over the links between them. So it also works through a load
balancer, and a member that does not answer is named, while the others are shown.
"""

import asyncio
import random
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from typing import Final

from dkv.api.admission.long_requests import LongRequests, hung_up
from dkv.api.envelope import Envelope
from dkv.api.exchange import FORWARDED_BY, Exchange
from dkv.api.forwarding.bundles import PeerLinks
from dkv.api.guard import Guard
from dkv.api.parameters import parse_duration
from dkv.api.response import Response
from dkv.api.routes.operations import Operations
from dkv.api.routing import Resource
from dkv.api.top.sample import NodeSample
from dkv.api.top.sampling import Sampling
from dkv.errors import BadRequest, DkvError, Forbidden, LeadershipLost, NoLeader, Timeout, Unimplemented
from dkv.notation import quoted
from dkv.protocol.top import ANSWER_S, PATH, TIME_S, TIME_S_MAX, TIME_S_MIN, MissingNode, TopSample, add_up
from dkv.runtime.clock import Clock
from dkv.sharding.rpc import Request
from dkv.store.store import Store

PARAMETERS: Final = frozenset({"time"})

SAMPLES_MAX: Final = 8
"""How many samples a node takes at once. Each has tables of its own, in which every request is counted."""

OpenConnections = Callable[[], Iterable[tuple[Mapping[str, str], str]]]
"""Returns, for each open connection of one kind, the headers of its last request and its peer's address."""


class TakeSample(Request, frozen=True):
    """Asks a node to sample its clients' requests for ``time_s``."""

    time_s: float


class TopRoutes:
    """The handler of ``GET /v1/top``, and that of other nodes' requests for a sample."""

    def __init__(
        self,
        store: Store,
        guard: Guard,
        operations: Operations,
        envelope: Envelope,
        sampling: Sampling,
        long_requests: LongRequests,
        clock: Clock,
        connections: OpenConnections,
        watches: OpenConnections,
    ) -> None:
        self._store = store
        self._guard = guard
        self._operations = operations
        self._envelope = envelope
        self._sampling = sampling
        self._long_requests = long_requests
        self._clock = clock
        self._connections = connections
        self._watches = watches
        self._room = long_requests.room("sample its load", SAMPLES_MAX)
        self._rng = random.Random()
        self._links: PeerLinks | None = None

    def resource(self) -> Resource:
        """Return the route. It is served also by an overloaded node, where it is needed most."""
        return Resource(PATH, {"GET": self._get}, always=True)

    def open(self, links: PeerLinks) -> None:
        """Begin to exchange samples with the other members."""
        self._links = links
        links.rpc.serve(TakeSample, lambda request, _: self._sample(request.time_s))

    async def _get(self, exchange: Exchange) -> Response:
        exchange.parse_parameters(PARAMETERS)
        time_s = _time_s(exchange.parameters.get("time"))
        self._room.check()
        began_at = self._clock.now()
        asking = self._ask_others(time_s)
        try:
            own = await self._sample(time_s, exchange)
            answers = [await task for task in asking]
        finally:
            exchange.on_hang_up(None)
            exchange.waited_s = self._clock.now() - began_at
            for task in asking:
                task.cancel()
        self._guard.renew_grant(exchange)
        if not exchange.grant.is_admin:
            raise Forbidden(f"Token {exchange.grant.name} lost its admin rights during the sample. Nothing is shown.")
        samples = [each for each in answers if isinstance(each, TopSample)]
        missing = [each for each in answers if isinstance(each, MissingNode)]
        return self._envelope.json(exchange, add_up([own, *samples], missing))

    def _ask_others(self, time_s: float) -> list[asyncio.Task[TopSample | MissingNode]]:
        if self._links is None:
            return []
        names = {member["id"] for member in self._operations.nodes()["members"]} - {self._store.keys.view().node}
        return [asyncio.create_task(self._ask(self._links, name, time_s)) for name in sorted(names)]

    async def _ask(self, links: PeerLinks, name: str, time_s: float) -> TopSample | MissingNode:
        deadline = self._clock.now() + time_s + ANSWER_S
        try:
            return await links.rpc.ask(links.identity_of(name), TakeSample(time_s), TopSample, deadline)
        except Unimplemented:
            return MissingNode(name, "it is older than dkv 0.20")
        except Timeout, LeadershipLost:  # The second says that the link has ended meanwhile.
            return MissingNode(name, "it did not answer")
        except NoLeader:  # That is how ``Rpc`` reports a link that is down.
            return MissingNode(name, f"{self._store.keys.view().node} has no link to it")
        except DkvError as error:
            return MissingNode(name, error.message.rstrip("."))

    async def _sample(self, time_s: float, exchange: Exchange | None = None) -> TopSample:
        """Take a sample, which ends early if the client of ``exchange`` leaves. One for a peer lasts its time."""
        sample = NodeSample(self._rng)
        began_at = self._clock.now()
        with self._long_requests.enter_unattended(self._room) as request:
            self._sampling.samples.append(sample)
            try:
                if exchange is not None:
                    exchange.on_hang_up(lambda: request.wake(hung_up()))
                await request.sleep(began_at + time_s)
            finally:
                self._sampling.samples.remove(sample)
        sampled_s = max(time_s, self._clock.now() - began_at)
        node = self._store.keys.view().node
        return sample.result(node, sampled_s, self._by_client(self._connections), self._by_client(self._watches))

    def _by_client(self, connections: OpenConnections) -> Counter[str]:
        client_of = self._sampling.client_of
        return Counter(client_of(headers, peer) for headers, peer in connections() if FORWARDED_BY not in headers)


def _time_s(text: str | None) -> float:
    wanted = f"from {TIME_S_MIN:g} to {TIME_S_MAX:g} seconds"
    time_s = TIME_S if text is None else parse_duration("time", text, wanted)
    if not TIME_S_MIN <= time_s <= TIME_S_MAX:
        raise BadRequest(f"time is {quoted(text)}; it must be {wanted}.")
    return time_s

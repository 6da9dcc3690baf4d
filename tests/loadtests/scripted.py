"""A model of an application under load: a seeded script, whose true figures follow from its numbers alone.

Each route has users, a usual latency and a pause. From the event on, one route or all misbehave for a while. ``played``
runs a script in virtual time. Nothing here uses the functions that compute dkv's figures.
"""

import json
from collections.abc import Iterator
from dataclasses import dataclass
from random import Random

from dkv_harness.experiment.event_list import Event
from dkv_harness.load.counters.ledger import Ledger, Users, Wait
from dkv_harness.load.counters.requirement import parse_requirement
from dkv_harness.load.options.flags import Plan
from dkv_harness.load.verdict.failures import Disturbances
from dkv_harness.load.verdict.judging import Happened, judge
from dkv_harness.load.verdict.verdict import Verdict
from dkv_harness.results.event_result import EventWindow

EVENT_S = 3.0
END_S = 10.0
TIMEOUT_S = 0.5
HAPPENED = Happened(
    [EventWindow("quiet", 0, 0, 2.75), EventWindow("kill", 2.75, EVENT_S, 9.5)], Disturbances(2.75, [3])
)


@dataclass(frozen=True)
class Route:
    method: str
    name: str
    latency_s: float
    period_s: float
    """The time between two requests of its user, while all is well."""


@dataclass(frozen=True)
class Script:
    routes: tuple[Route, ...]
    broken: tuple[Route, ...]
    how: str
    """hangs, refuses, times out or slows"""
    outage_s: float
    is_open_loop: bool = False
    workers: int = 0
    seeded: int = 0
    """The number of quick requests that a listener sends before the load, and again after it."""
    pauses: tuple[tuple[float, float], ...] = ()
    """When the whole application stands still, whatever the event does: from when, and for how long."""

    def answer(self, route: Route, due_s: float) -> tuple[float, str]:
        """Return how long a request takes, and the code of its failure."""
        for from_s, pause_s in self.pauses:
            if from_s <= due_s < from_s + pause_s:
                return from_s + pause_s - due_s + route.latency_s, ""
        left_s = EVENT_S + self.outage_s - due_s
        if route not in self.broken or due_s < EVENT_S or left_s <= 0:
            return route.latency_s, ""
        if self.how == "slows":
            return 10 * route.latency_s, ""
        if self.how == "refuses":
            return route.latency_s, "HTTP_503"
        if self.how == "times out" and left_s + route.latency_s > TIMEOUT_S:
            return TIMEOUT_S, "TIMEOUT"
        return left_s + route.latency_s, ""

    def requests(self, route: Route) -> Iterator[tuple[float, float, str]]:
        due_s = 0.0
        while due_s < END_S:
            took_s, code = self.answer(route, due_s)
            yield due_s, took_s, code
            due_s += route.period_s + (0 if self.is_open_loop else took_s - route.latency_s)


def drawn(seed: int) -> Script:
    rng = Random(seed)
    names = rng.sample([("GET", "look"), ("GET", "cart"), ("POST", "cart"), ("POST", "buy")], rng.randint(1, 3))
    routes = tuple(Route(method, name, rng.uniform(0.005, 0.02), rng.uniform(0.12, 0.24)) for method, name in names)
    return Script(
        routes,
        broken=rng.choice([routes, routes[:1]]),
        how=rng.choice(["hangs", "refuses", "times out"]),
        outage_s=rng.uniform(1.5, 4),
        is_open_loop=rng.random() < 0.5,
        workers=rng.choice([0, 2]),
        seeded=rng.choice([0, 40]),
    )


def played(script: Script, required: str) -> Verdict:
    plan = Plan(terms=parse_requirement(required), events=(Event("kill leader"),))
    master = Ledger(-1)
    senders = [Ledger(-1) for _ in range(script.workers)] or [master]

    def seed(at_s: float) -> None:
        for _ in range(script.seeded):
            senders[0].note(at_s, 0.0001, script.routes[0].method, script.routes[0].name, "")

    seed(-0.5)
    for ledger in {master, *senders}:
        ledger.require(plan.terms)
        ledger.keeps_requests = True
        ledger.begin(0)
    ended = []
    for number, route in enumerate(script.routes):
        place = number % len(senders)
        waits = []
        for due_s, took_s, code in script.requests(route):
            if due_s + took_s > END_S:
                waits.append(Wait(due_s, END_S - due_s, route.method, route.name))
            else:
                ended.append((place, due_s + took_s, took_s, route.method, route.name, code))
        senders[place].users[str(number)] = Users(waits)
    for place, *request in sorted(ended):
        senders[place].note(*request)
    for ledger in senders:
        ledger.advance(END_S)
        ledger.close()
        ledger.stop()
    seed(END_S + 1)
    for worker in senders[: script.workers]:
        master.add(json.loads(json.dumps(worker.take())))
    master.advance(END_S)
    return judge(master, HAPPENED, plan)

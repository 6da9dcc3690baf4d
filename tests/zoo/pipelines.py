"""Mutants that serve the requests of one connection out of their order: one for each rule of a pipeline."""

from dkv.api.lane.hot import HotRoutes
from dkv.api.lane.pipeline import ALONE, Pipeline
from dkv.api.plans import WritePlan
from dkv.kv.commands import Command, Op
from dkv.protocol.levels import Level
from dkv.slots import slot_of
from dkv.store.group import GroupStore, LogRead
from tests.zoo.mutant import Mutant, edit, put, wrap

FAULTS = "none"
"""The clients' own races show these. A set overtakes another visibly only if its group commits sooner. A slow disk
under the only replica does that and leaves reads quick. A slow link also delays the read that would show it."""


def _from_the_state(self, key, level, ticket, deadline):
    return self.begin_read((key,), Level.NONE, ticket, deadline=deadline)


def _after_its_entry(self, key, level, ticket, deadline):
    return self.take_write((Command(Op.GET, key),), LogRead(self, (key,), ticket), deadline)


def _not_waiting_for_other_groups(serve):
    def group_of(routes, exchange):
        return routes._store.keys._routing.owners[slot_of(exchange.plan.commands[0].key)]

    def serving(self, exchange):
        begun = exchange.pipeline._begun
        if all(each.way is not ALONE for each in begun) and serve(self, exchange):
            return True
        self._plan(exchange, exchange.head.method)
        if not all(isinstance(each.plan, WritePlan) for each in (*begun, exchange)) or exchange.refusal:
            return False
        if any(group_of(self, each) == group_of(self, exchange) for each in begun):
            return False
        exchange.pipeline.begin(exchange, ALONE, exchange.pipeline.group)
        self._begin_alone(exchange)
        return True

    return serving


PIPELINES = (
    Mutant(
        "early-get",
        "A get behind a set on one connection is answered from the state as it is, and misses that set.",
        (put(GroupStore, "take_log_read", _from_the_state),),
        faults=FAULTS,
        workload="pipeline",
    ),
    Mutant(
        "late-get",
        "A get between sets on one connection reads what their entry left: it finds a set that was sent behind it.",
        (put(GroupStore, "take_log_read", _after_its_entry),),
        faults=FAULTS,
        workload="pipeline",
    ),
    Mutant(
        "overtaking-set",
        "A set does not wait for the one before it on its connection if that is in another group, and is seen first.",
        (
            wrap(HotRoutes, "serve", _not_waiting_for_other_groups),
            edit(
                Pipeline,
                "begin",
                ("assert not self._begun or", "assert True or"),
                ("= way is not ALONE", "= True"),
            ),
        ),
        groups=6,
        replicas=1,
        faults="slow-disk",
        time_s_max=20.0,
        workload="pipeline",
    ),
)

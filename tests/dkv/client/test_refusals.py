"""Every refusal against every kind of call of the same client, in virtual time: it delays nothing beyond its reach."""

import json
from functools import partial
from itertools import product

import pytest
from msgspec.structs import replace

from dkv.client.kernel.admission import LARGE_BYTES
from dkv.client.kernel.refusals import RULES, Reach, Reaction, Rule
from dkv.client.kernel.retry import Retry
from dkv.client.locking import locks
from dkv.client.requests import calls, scans
from dkv.client.requests.calls import Kind
from dkv.client.requests.protocol import ERRORS
from dkv.client.requests.steps import Done
from dkv.client.watches.watching import Watching
from dkv.slots import SLOTS, slot_of
from tests.dkv.client.model import NODES, A, Run, refusal, reply

HOP_S = 0.002
HOME_KEY, OTHER_KEY = (next(key for key in "abcdefgh" if slot_of(key) % 2 == odd) for odd in (0, 1))
GROUPS = [{"id": group, "leader": {"id": A, "rest": A}, "replicas": NODES} for group in (1, 2)]
TABLE = json.dumps({"version": 1, "slots": [1 + slot % 2 for slot in range(SLOTS)], "groups": GROUPS}).encode()


def page(level, snapshot):
    return scans.Paging("", "", level, 10, snapshot, scans.key_of).call(level)


def put(key, value="v"):
    return calls.put(key, value, cas=None, ttl_s=None, id="id")


CALLS = {
    "get": (Kind.READ, 1, calls.get(HOME_KEY, "linearizable")),
    "weak get": (Kind.LEADER_READ, 1, calls.get(HOME_KEY, "weak")),
    "set": (Kind.WRITE, 1, put(HOME_KEY)),
    "set in group 2": (Kind.WRITE, 2, put(OTHER_KEY)),
    "large set": (Kind.LARGE, 1, put(HOME_KEY, "v" * LARGE_BYTES)),
    "batch": (Kind.BATCH, 1, calls.batch([{"cmd": "delete", "key": HOME_KEY}], "weak", "id")),
    "count": (Kind.SCAN, 1, scans.count("", "weak")),
    "page": (Kind.SCAN, 1, page("linearizable", False)),
    "snapshot": (Kind.SNAPSHOT, 1, page("linearizable", True)),
    "delete_prefix": (Kind.PREFIX_DELETION, 1, scans.delete_prefix("a", "id")),
    "release": (Kind.LOCK, 1, locks.give_back("l", "me")),
    "renewal": (Kind.RENEWAL, 1, locks.renew("l", "me", 10, 7)),
    "wait for a lock": (Kind.LOCK_WAIT, 1, locks.ask("l", "me", 10, 1, "", "id")),
    "wait for a key": (Kind.KEY_WAIT, 1, calls.wait(HOME_KEY, {}, 1)),
    "transfer": (Kind.OTHER, 1, calls.transfer(None)),
    "watch": (Kind.WATCH, 1, None),
}
"""By name: the kind, the group in a sharded cluster, and the call."""

OF_NODES = [code for code, error in ERRORS.items() if error.status]
REFUSALS = {code: refusal(code, retry_after_s=1.0) for code in OF_NODES}
REFUSALS["BUSY with large requests"] = refusal("BUSY", retry_after_s=1.0, waiting=9)
REFUSALS["a proxy's page"] = "<html>", 413

REACHES = {
    **dict.fromkeys(("SHUTTING_DOWN", "NOT_READY", "WRONG_CLUSTER"), Reach.NODE),
    **dict.fromkeys(("NOT_LEADER", "NO_LEADER", "LEADERSHIP_LOST"), Reach.GROUP),
    **dict.fromkeys(("BUSY", "TIMEOUT", "INTERNAL", "ROUTE_NOT_FOUND", "a proxy's page"), Reach.KIND),
}
"""What users may expect, written down apart from the client's table. All other refusals concern their call alone."""


def reach_of(name, kind, is_sharded):
    """A group's refusal says little if the call needs several groups, or is a long one. But a redirect is news."""
    if name == "BUSY" and kind in (Kind.LOCK, Kind.LOCK_WAIT):  # One lock's queue may be full.
        return Reach.CALL
    reach = REACHES.get(name, Reach.CALL)
    is_long = kind in (Kind.LOCK_WAIT, Kind.KEY_WAIT, Kind.WATCH)
    is_of_several = is_sharded and kind not in (Kind.READ, Kind.LEADER_READ, Kind.WRITE, Kind.LOCK)
    return Reach.KIND if reach is Reach.GROUP and name != "NOT_LEADER" and (is_long or is_of_several) else reach


def outside(name, refused, is_sharded):
    kind, group, _ = CALLS[refused]
    reach = reach_of(name, kind, is_sharded)
    for other, (other_kind, other_group, _) in CALLS.items():
        in_group = group == other_group or not is_sharded
        if not [False, in_group and kind is other_kind, in_group, True][reach]:
            yield other


class World:
    """A leads all groups, and gives its next request the refusal ``next_refusal``."""

    def __init__(self, is_sharded):
        self.run, self.next_refusal = Run(self.serve), None
        self.run.nodes.leader = A
        if is_sharded:
            self.run.nodes.routes.heard(A, "1")
            self.run.nodes.routes.adopt(TABLE, NODES)

    def serve(self, send, trace, deliver):
        answer = {}, 200
        if trace is not None and send.node == A and self.next_refusal:
            answer, self.next_refusal = self.next_refusal, None
        elif trace is not None and trace.call.at_leader and send.node != A:
            answer = refusal("NOT_LEADER", A)
        self.run.after(HOP_S, partial(deliver, reply(*answer)))

    def watch(self):
        watching = Watching("", None, self.run.nodes, Retry(), self.run.rng, now=self.run.now, first_s=5)
        return watching, watching.next_step(self.run.now).node

    def refuse(self, name, answer):
        """Make calls until A has refused one. It has one attempt, so no later success wipes the refusal out."""
        self.next_refusal = answer
        while self.next_refusal and name == "watch":
            watching, node = self.watch()
            if node == A:
                watching.refused(reply(*answer), self.run.now)
                self.next_refusal = None
        while self.next_refusal:
            self.ask(name, Retry(1))

    def ask(self, name, retry=None):
        """Make a call, and run until it has ended. Returns how long it took, and where it ended."""
        if name == "watch":
            return 0, self.watch()[1]
        self.run.call(replace(CALLS[name][2], parse=lambda reply: None), retry=retry)
        trace = self.run.traces[-1]
        self.run.until(lambda: trace.end is not None)
        return round(trace.took_s / HOP_S), trace.end.node if isinstance(trace.end, Done) else None

    def is_delayed(self, name):
        return self.ask(name)[0] > 1

    def avoids_a(self, name):
        ends = [self.ask(name) for _ in NODES]
        return ends[0][0] > 1 or A not in [node for _, node in ends]


def after(name, refused, is_sharded):
    world = World(is_sharded)
    world.refuse(refused, REFUSALS[name])
    return world


@pytest.mark.slow
@pytest.mark.parametrize("name", REFUSALS)
def test_a_refusal_delays_no_call_outside_its_scope(name):
    for refused, is_sharded in product(CALLS, (False, True) if name in RULES or name in REACHES else (False,)):
        world = after(name, refused, is_sharded)
        delayed = [other for other in outside(name, refused, is_sharded) if world.is_delayed(other)]
        assert not delayed, f"after a refused {refused}, {'sharded' if is_sharded else 'with one group'}"


@pytest.mark.parametrize(
    ("name", "refused", "delayed"),
    [
        ("BUSY", "snapshot", {"snapshot"}),
        ("BUSY", "set", {"set"}),
        ("BUSY", "watch", {"watch"}),
        ("BUSY", "wait for a lock", set()),
        ("BUSY", "release", set()),
        ("TIMEOUT", "count", {"count", "page"}),
        ("SHUTTING_DOWN", "set", set(CALLS)),
        ("NO_SPACE", "set", set()),
    ],
)
def test_after_a_refusal_only_the_affected_kinds_of_calls_avoid_the_node(name, refused, delayed):
    assert {other for other in CALLS if after(name, refused, True).avoids_a(other)} == delayed


@pytest.mark.plain
def test_the_test_for_delayed_calls_fails_if_a_busy_error_makes_all_calls_avoid_the_node(monkeypatch):
    monkeypatch.setitem(RULES, "BUSY", Rule(Reach.NODE, Reaction.ELSEWHERE))
    with pytest.raises(AssertionError, match="after a refused"):
        test_a_refusal_delays_no_call_outside_its_scope("BUSY")


def test_every_retryable_error_has_a_rule_and_every_call_kind_is_tested():
    assert {code for code, error in ERRORS.items() if error.retryable} <= RULES.keys() <= ERRORS.keys()
    assert {kind for kind, _, _ in CALLS.values()} == set(Kind)

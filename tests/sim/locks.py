"""Workers under one lock: the client's own ``Tenure``, through replicas that crash, pause and lose each other.

What the lock guards takes a write only with a token that is not lower than any it has seen. A worker that believes in
its lock must never be refused, and no two may believe in it at one moment. Workers stand still, too, and die; one that
went on without a look at its clock is what the token is for.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import TYPE_CHECKING, Any
from urllib.parse import parse_qsl, urlsplit

from dkv.client.locking.locks import GrantReply, Tenure, Terms
from dkv.client.requests.calls import Call, Steps
from dkv.errors import DkvError, Locked, LockLost, UnknownOutcome
from dkv.kv.commands import Code, Command, Result
from dkv.kv.locks import Lock, lock, renew_lock, revoke_lock, unlock
from dkv.kv.log_clock import promise
from dkv.store.locks import PLACE_S
from tests.sim.clients import Reply, marked
from tests.sim.node import Node
from tests.sim.truth import Violation

if TYPE_CHECKING:
    from tests.sim.world import World

WORKERS = (0, 0, 3)
"""Each world draws one: most misfortunes have nothing to do with locks."""
TTL_S = (0.3, 1.0, 3.0)
"""Shorter and longer than an election."""
ATTEMPT_S = 0.8
"""For one answer. Who waits for the lock is told to ask again before that."""
REPLY_S = 0.4
"""On its way back to the worker, at most: longer than a lock that ran out takes to be given to the next one."""
LOOK_S = 0.003
"""How often a node looks for those who wait, and a worker at its work."""

Answer = Callable[[Any, DkvError | None], None]


class Yard:
    """All workers of a world, and what they work on. It has a chance of its own, so that worlds without workers are as
    they would be without it."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.rng = random.Random(world.seed + 0.5)
        self.workers = [Worker(self, number) for number in range(self.rng.choice(WORKERS))]
        self._newest = 0
        self._holders: dict[int, str] = {}

    def begin(self) -> None:
        for worker in self.workers:
            self.later(0.5, worker.begin)

    def later(self, seconds: float, action: Callable[[], None]) -> None:
        self.world.clock.after(self.rng.random() * seconds, action)

    def revoke(self) -> None:
        """An admin takes the lock from whoever has it."""
        for node in self.world.nodes.values():
            if node.replica.is_leader and node.me not in self.world.paused:
                node.propose([revoke_lock("jobs", None, at_once=False)], Reply(lambda results, error: None))

    def write(self, tenure: Tenure, *, looks: bool) -> None:
        """``looks``: only if it still holds the lock, by its own clock."""
        if looks and not tenure.is_held:
            return
        believers = [worker.tenure for worker in self.workers if worker.tenure is not None and worker.tenure.is_held]
        if len(believers) > 1:
            raise Violation(f"{len(believers)} hold the lock: {[each.token for each in believers]}")
        if self._holders.setdefault(tenure.token, tenure.id) != tenure.id:
            raise Violation(f"two holders have the token {tenure.token}")
        if tenure.token >= self._newest:
            self._newest = tenure.token
            self.world.counts["guarded writes"] += 1
        elif tenure.is_held:
            raise Violation(f"a holder was refused: {tenure.token} after {self._newest}")
        else:
            self.world.counts["late writes refused"] += 1


class Worker:
    """One process after another: takes the lock, works for a while, gives it back, or not."""

    def __init__(self, yard: Yard, number: int) -> None:
        self.yard, self.number = yard, number
        self.tenure: Tenure | None = None
        self._ids = 0

    def begin(self) -> None:
        if self.yard.world.calm:
            return
        terms = Terms("jobs", self.yard.rng.choice(TTL_S), None, f"worker {self.number}")
        self.tenure = tenure = Tenure(terms, self.yard.world.clock.now, self._new_id, warn=lambda sentence: None)
        self._carry_out(tenure.taking(), lambda error: self._work(tenure) if error is None else self._rest())

    def _new_id(self) -> str:
        self._ids += 1
        return f"lock {self.number}/{self._ids}"

    def _rest(self) -> None:
        self.yard.later(0.2, self.begin)

    def _work(self, tenure: Tenure) -> None:
        if self.yard.rng.random() < 0.2:  # it stands still, and goes on without a look
            self.yard.later(3 * tenure.terms.ttl_s, lambda: self.yard.write(tenure, looks=False))
        if self.yard.rng.random() < 0.7:  # else no renewal reaches a node, and it works to the last moment
            self._keep(tenure)
        if self.yard.rng.random() < 0.15:
            self.yard.later(1.0, self.yard.revoke)
        self._step(tenure, self.yard.world.clock.time + self.yard.rng.random() * 3)

    def _step(self, tenure: Tenure, end: float) -> None:
        self.yard.write(tenure, looks=True)
        if self.yard.world.clock.time < end and tenure.is_held:
            self.yard.later(2 * LOOK_S, lambda: self._step(tenure, end))
        elif self.yard.rng.random() < 0.2:  # it dies
            tenure.end()
            self._rest()
        else:
            self._carry_out(tenure.giving_back(), lambda error: self._rest())

    def _keep(self, tenure: Tenure) -> None:
        def renew() -> None:
            if tenure.is_held:
                self._carry_out(tenure.renewing(), renewed)

        def renewed(error: DkvError | None) -> None:
            if isinstance(error, LockLost):
                tenure.end()
            elif tenure is self.tenure:
                self._keep(tenure)

        self.yard.world.clock.at(tenure.renews_at, renew)

    # The way to the nodes

    def _carry_out(self, steps: Steps, done: Callable[[DkvError | None], None]) -> None:
        def go_on(value: Any, error: DkvError | None) -> None:
            try:
                call, patience_s = steps.send(value) if error is None else steps.throw(error)
            except StopIteration:
                done(None)
            except DkvError as ended:
                done(ended)
            else:
                if call is None:
                    self.yard.world.clock.after(patience_s, lambda: go_on(None, None))
                else:
                    Exchange(self.yard, call, self.yard.world.clock.time + patience_s, go_on).send()

        go_on(None, None)


class Exchange:
    """One call, sent again until it is answered or its time is over; the nodes do what ``dkv.api.routes.locks``
    does."""

    def __init__(self, yard: Yard, call: Call[Any], deadline: float, answer: Answer) -> None:
        self.yard, self.deadline, self.answer = yard, deadline, answer
        url = urlsplit(call.request.path)
        self.method, self.query = call.request.method, dict(parse_qsl(url.query))
        self.command_id = call.request.headers.get("Idempotency-Key", "")
        self._mark, self._attempt = yard.world.mark(), 0

    def send(self) -> None:
        """To the leader, if one can be found."""
        world = self.yard.world
        if world.clock.time >= self.deadline:
            self._end(None, UnknownOutcome("The time is over."))
            return
        self._attempt += 1
        attempt = self._attempt
        leaders = [node for node in world.nodes.values() if node.replica.is_leader and node.me not in world.paused]
        if leaders:
            self._serve(self.yard.rng.choice(leaders), attempt)
        world.clock.after(ATTEMPT_S if leaders else 0.05, lambda: self._again(attempt))

    def _again(self, attempt: int) -> None:
        if attempt == self._attempt:
            self.send()

    def _end(self, value: Any, error: DkvError | None) -> None:
        self._attempt = -1
        self.answer(value, error)

    def _command(self) -> Command:
        query = self.query
        if self.method == "DELETE":
            return unlock("jobs", query["id"])
        ttl_ms = round(float(query["ttl"]) * 1000)
        if "token" in query:
            return renew_lock("jobs", query["id"], ttl_ms, int(query["token"]))
        wait_ms = int((float(query["wait"]) + PLACE_S) * 1000)
        return lock("jobs", query["id"], ttl_ms, wait_ms=wait_ms, command_id=self.command_id)

    def _serve(self, node: Node, attempt: int) -> None:
        self._write(node, marked(self._command(), self._mark), attempt, self.yard.world.clock.time)

    def _write(self, node: Node, command: Command, attempt: int, arrived: float) -> None:
        submitted = self.yard.world.clock.time

        def done(results: list[Result] | None, error: DkvError | None) -> None:
            if attempt != self._attempt:
                return
            if results is None:
                self.yard.world.clock.after(0.02, lambda: self._again(attempt))
            elif self.method == "DELETE":
                self._end(None, None)
            elif results[-1].code is Code.MARK_EXPIRED:
                self._end(None, UnknownOutcome("The mark has expired."))
            elif results[-1].code is Code.LOCK_LOST:
                self._end(None, LockLost("The node says so."))
            elif (held := self._own_lock(node)) is None:
                self._wait(node, attempt, arrived)
            else:
                left_ms, now = held.holder.until_ms - node.replica.machine.clock_ms, self.yard.world.clock.time
                told = GrantReply(held.token, *promise(left_ms, arrived_at=arrived, submitted_at=submitted, now=now))
                self.yard.later(REPLY_S, lambda: self._end(told, None) if attempt == self._attempt else None)

        node.propose([command], Reply(done))

    def _own_lock(self, node: Node) -> Lock | None:
        machine = node.replica.machine
        found = machine.locks.get("jobs", machine.clock_ms)
        return found if found is not None and found.holder.id == self.query["id"] else None

    def _wait(self, node: Node, attempt: int, arrived: float) -> None:
        """Wait until the lock passes to the worker, and claim it."""
        world = self.yard.world
        if attempt != self._attempt:
            return
        if not node.alive or not node.replica.is_leader:
            self.send()
        elif (held := self._own_lock(node)) is not None and node.me not in world.paused:
            claim = renew_lock("jobs", held.holder.id, self._command().ttl_ms, held.token)
            self._write(node, claim, attempt, arrived)
        elif world.clock.time > arrived + ATTEMPT_S - 0.1:
            self._end(None, Locked("Somebody else has it."))
        else:
            world.clock.after(LOOK_S, lambda: self._wait(node, attempt, arrived))

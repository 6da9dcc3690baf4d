"""This node's view of where each slot and group is, and the sending of requests to a group's leader.

A slot is a hash class of keys. The placement table, which the home group (group 1) stores, maps slots to groups and
groups to nodes. All of ``sharding`` reaches other groups through ``Routing``.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Final, Protocol

from dkv.cluster.leader_changes import LeaderChanges
from dkv.directory import Directory, name_in
from dkv.errors import DkvError, LeadershipLost, NoLeader, NotLeader, Outcome, ShuttingDown, Timeout
from dkv.kv.history import History
from dkv.kv.sharded.entries import Phase
from dkv.placement import table as tables
from dkv.placement.table import Move
from dkv.protocol.levels import Level
from dkv.raft.contracts import GroupId, NodeId
from dkv.runtime.clock import Clock
from dkv.sharding.local_group import LocalGroup
from dkv.sharding.rpc import Request, Rpc
from dkv.slots import HOME

PAUSE_S = 0.002
PAUSE_S_MAX = 0.05
"""The longest pause between two attempts of a request: about the time that a group takes to replace a dead leader.

The pause starts at ``PAUSE_S``, about the time of one commit, and doubles up to this value.
"""
LEADER_WAIT_S: Final = 1.5
"""How long a request waits for a group without a leader. This is longer than an election takes."""
ATTEMPT_S: Final = 1.0
"""The timeout of one attempt of a request that may be retried. It detects a lost frame or a paused node."""


class GroupRequest(Request, frozen=True):
    """The base of the requests that are addressed to one group."""

    group: GroupId

    @property
    def may_be_abandoned(self) -> bool:
        """Whether the sender may stop waiting for the answer once the addressed leader has been replaced.

        That is allowed if the sender can find out the request's outcome in another way.
        """
        return False

    @property
    def attempt_s(self) -> float:
        """The timeout of one attempt, if the request may be repeated."""
        return ATTEMPT_S

    def is_bulk(self, *, is_to_leader: bool) -> bool:
        """Whether the sender waits beyond ``attempt_s`` while the answer, which may be large, is still arriving.

        A frozen node looks like a slow link. But the wait for a leader ends when that is replaced.
        """
        return False


class HasFrozen(GroupRequest, frozen=True):
    """Asks a group whether it has stopped serving the slots that it is moving to another group.

    ``epoch`` is the number of that move.
    """

    epoch: int


class Mirrored(Protocol):
    """A copy of a group's history of changes, which this node keeps for watches and for requests that wait
    for a key.
    """

    group: GroupId
    history: History


class Routing:
    """Maps slots (hash classes of keys) to Raft groups and groups to nodes, and retries requests until they reach a
    leader.

    ``local`` has this node's replicas. ``owners`` maps each slot to its group. It can be ahead of the placement table:
    near the end of a move of slots, it already names the target group. The callbacks in ``on_table`` are called when
    the table has changed.
    """

    def __init__(self, home: LocalGroup, directory: Directory, rpc: Rpc, clock: Clock) -> None:
        self.home = home
        self.directory = directory
        self.rpc = rpc
        self.clock = clock
        self.me = home.replica.me
        self.local = {HOME: home}
        self.mirrors: list[Mirrored] = []
        self.table = tables.unsharded((), None)
        self.table_revision = 0
        self.owners = list(self.table.slots)
        self.on_table: list[Callable[[], None]] = []
        self._frozen_epoch = self._repairs_of_removed = 0
        self._guesses: dict[GroupId, NodeId] = {}
        self._leader_changes = LeaderChanges(self.leader_name)
        rpc.serve(HasFrozen, self._has_frozen)

    def follow(self) -> None:
        """Update ``table``, the placement table, from this node's replica of the home group (group 1)."""
        row = self.home.replica.machine.system.get(tables.KEY)
        if row is not None and row.revision != self.table_revision:
            self.table = tables.decode(row.value)
            self.table_revision = row.revision
            self._guesses.clear()
            self._route()
            for follow in self.on_table:
                follow()

    async def confirm(self, deadline: float) -> None:
        """Read the home group (group 1) linearizably, so that ``table`` has every change made before this call."""
        await self.home.store.read((), Level.LINEARIZABLE, deadline=deadline)
        self.follow()

    def remove(self, group: GroupId) -> LocalGroup:
        """Take this node's replica of the group out of ``local``."""
        removed = self.local.pop(group)
        self._repairs_of_removed += removed.replica.state.repairs
        return removed

    @property
    def repairs(self) -> int:
        """How many damaged checkpoints this node's replicas have rewritten, including replicas that were removed
        since.
        """
        return self._repairs_of_removed + sum([local.replica.state.repairs for local in self.local.values()])

    # ---- slots

    def _route(self) -> None:
        self.owners[:] = self.table.slots
        if (move := self.table.move) is not None and move.epoch == self._frozen_epoch:
            for slot in move.slots:
                self.owners[slot] = move.target

    async def catch_up(self, attempt: int, deadline: float) -> None:
        """Prepare the retry of a request that a group refused because the key is moving or locked. Raises ``Timeout``.

        If the key's slot has a new group, the routing is updated. Otherwise there is a short pause, except after the
        first attempt.
        """
        move = self.table.move
        if move is not None and move.epoch > self._frozen_epoch and await self._is_frozen(move, deadline):
            self._frozen_epoch = max(self._frozen_epoch, move.epoch)
            self._route()
        elif attempt:
            # A move ends within a few commits, so during one the pause grows slowly. Doubling it each time could make
            # the wait twice as long.
            await self.pause(attempt - 1 if move is None else attempt // 8, deadline)

    async def _is_frozen(self, move: Move, deadline: float) -> bool:
        with suppress(DkvError):
            return await self.ask(HasFrozen(move.source, move.epoch), bool, min(deadline, self.clock.now() + ATTEMPT_S))
        return False

    async def _has_frozen(self, request: HasFrozen, deadline: float) -> bool:
        ownership = self.hosted(request.group).ownership
        return ownership.epoch > request.epoch or (
            ownership.epoch == request.epoch and ownership.phase is not Phase.LEAVING
        )

    async def pause(self, attempt: int, deadline: float) -> None:
        pause_s = min(PAUSE_S_MAX, PAUSE_S * 2 ** min(attempt, 8))
        if self.clock.now() + pause_s >= deadline:
            text = (
                "The keys were being moved, or locked by a transaction, until the request's deadline. Nothing was "
                "changed; try again."
            )
            raise Timeout(text, outcome=Outcome.NOT_APPLIED)
        await asyncio.sleep(pause_s)

    # ---- groups

    def hosted(self, group: GroupId) -> LocalGroup:
        """This node's replica of the group. Raises ``NoLeader`` if there is none, so that the caller tries another
        node.
        """
        local = self.local.get(group)
        if local is None:
            raise NoLeader(f"{name_in(self.me)} has no replica of group {group}.")
        return local

    def led(self, group: GroupId) -> LocalGroup:
        """This node's replica of the group, if it is the leader. Raises ``NotLeader`` or ``NoLeader`` otherwise."""
        local = self.hosted(group)
        if not local.replica.is_leader:
            raise local.store.not_leader()
        return local

    def serving(self, group: GroupId) -> LocalGroup | None:
        """This node's replica of the group, or None if there is none or it is still being added or removed."""
        local = self.local.get(group)
        placement = self.table.groups[group]
        return None if self.me in placement.adding or (group != HOME and self.me not in placement.replicas) else local

    def leader(self, group: GroupId) -> NodeId | None:
        local = self.serving(group)
        return local.replica.leader if local else self._guesses.get(group) or self.table.groups[group].leader

    def leader_name(self, group: GroupId) -> str | None:
        leader = self.leader(group) if group in self.table.groups else None
        return None if leader is None else name_in(leader)

    async def ask[T](
        self, request: GroupRequest, answer: type[T], deadline: float, *, repeats: bool = False, nearby: bool = False
    ) -> T:
        """Send a request to its group's leader, and return the answer. With ``nearby``, try this node's replica first.

        A failed attempt is retried if it certainly had no effect. Pass ``repeats`` if executing the request twice is
        harmless. An attempt with an unknown outcome is then retried too.
        """
        group = request.group
        give_up = self._leader_deadline(deadline)
        attempt = 0
        if group not in self.table.groups:
            raise _no_leader(group)
        node = self.me if nearby and self.serving(group) else self.leader(group)
        while True:
            if node is None:
                hosts = self.table.groups[group].hosts
                node = hosts[attempt % len(hosts)]
            try:
                until = min(deadline, self.clock.now() + request.attempt_s) if repeats else deadline
                is_to_leader = node != self.me and node == self.leader(group)
                if request.is_bulk(is_to_leader=is_to_leader):
                    asked = self.rpc.ask_for_bulk(node, request, answer, request.attempt_s, deadline)
                else:
                    asked = self.rpc.ask(node, request, answer, until)
                if is_to_leader and (repeats or request.may_be_abandoned):
                    return await self._leader_changes.while_leading(group, name_in(node), asked)
                return await asked
            except (NotLeader, NoLeader, ShuttingDown, LeadershipLost, Timeout) as error:
                is_late = isinstance(error, Timeout)
                was_last = until == deadline or self.clock.now() >= deadline
                if (error.outcome is Outcome.UNKNOWN and not repeats) or (is_late and was_last):
                    raise
                # Time in the queues of a leader is no time without one.
                if is_late or (attempt == 0 and not isinstance(error, NoLeader)):
                    give_up = self._leader_deadline(deadline)
                elif self.clock.now() >= give_up:
                    raise _no_leader(group) from None
                failed, node = node, self._hinted(group, error)
            if attempt:
                await self.pause(attempt - 1, deadline)
            attempt += 1
            if node is None and (self.leader(group) != failed or is_late):
                node = self.leader(group)

    def _leader_deadline(self, deadline: float) -> float:
        """Return the time at which to stop waiting for a group to elect a leader.

        It is well before the client's ``deadline``, so that the client gets an error saying that nothing was changed,
        instead of timing out.
        """
        now = self.clock.now()
        return now + min(LEADER_WAIT_S, (deadline - now) / 2)

    def _hinted(self, group: GroupId, error: DkvError) -> NodeId | None:
        self._guesses.pop(group, None)
        for node in self.table.groups[group].hosts:
            if error.leader is not None and name_in(node) == error.leader.id:
                self._guesses[group] = node
                return node
        return None


def _no_leader(group: GroupId) -> NoLeader:
    return NoLeader(
        f"Group {group} has no leader that this node can reach: an election is running, or a majority of it is away. "
        "Nothing was changed; try again shortly.",
        retry_after_s=0.1,
    )

"""Joins the gossip cluster through *contacts*: the configured seeds, and the members saved in the snapshot file.

To *join* an address means to exchange whole member lists with it over TCP. Such an exchange is called a *push/pull*.

While this member is alone, it retries all contacts. After it has joined, it retries only the contacts that it does not
see as alive, with growing pauses. Without these retries, a member that lost its only contact early would stay isolated,
because neither gossip nor Serf's reconnection would find it.

A member that has just joined also makes extra push/pulls, to catch up on broadcasts. In a small cluster each broadcast
is sent only a few times (twice per member in the ``local`` timing profile), so one member in twenty misses some.
Without the extra push/pulls, that member would have to wait for the next regular one.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Coroutine, Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

from dkv.gossip.agent.driver import Driver
from dkv.gossip.agent.journal import Journal
from dkv.gossip.agent.names import NotFound, resolve
from dkv.gossip.agent.options import Options
from dkv.gossip.agent.views import Views
from dkv.gossip.kernel import Kernel
from dkv.gossip.serf.events import JoinSettled, Level
from dkv.gossip.serf.presence import Stage
from dkv.gossip.serf.serf import Leaving
from dkv.gossip.wire.internal_queries import Status
from dkv.gossip.wire.particulars import Address
from dkv.protocol import addresses
from dkv.runtime.clock import Clock

if TYPE_CHECKING:
    import random


PAUSE_S_MIN: Final = 0.2
ALONE_PAUSE_S_MAX: Final = 5.0
PAUSE_S_MAX: Final = 30.0
"""The longest pause between two rounds of attempts to join the cluster (Serf's ReconnectInterval).

The pause starts at ``PAUSE_S_MIN`` and doubles up to this value. While this member is alone, the limit is
``ALONE_PAUSE_S_MAX`` instead.
"""

EARLY_ROUNDS: Final = 8
EARLY_MEMBERS_MAX: Final = 64
"""The maximum cluster size at which a newly joined member makes extra exchanges of member lists.

The new member makes ``EARLY_ROUNDS`` such exchanges (push/pulls) within half a minute, to catch up on broadcasts that
it missed. Larger clusters repeat each broadcast often enough to make this unnecessary.
"""

CALLED_MAX: Final = 16
"""How many members from the snapshot file are tried in one round of joins, in addition to all seeds.

A few are enough, because any member that answers sends the whole member list.
"""

KNOWN_FOR_S: Final = 24 * 3600.0
"""How long after startup the members saved in the snapshot file are still tried (Serf's ReconnectTimeout).

After this time they are no longer expected to return at their old addresses.
"""

LINES_S: Final = 5.0
LINES_S_MAX: Final = 60.0
"""The maximum interval between two warnings that this node could not reach any member to join the cluster.

The interval starts at ``LINES_S`` and grows up to this value.
"""


class Contacts:
    """Decides which addresses to join in each round, and when. It does no I/O.

    ``known`` maps the names of the other members in the snapshot to their addresses.
    """

    def __init__(self, known: Mapping[str, Address], rng: random.Random, now: float) -> None:
        self._known = dict(known)
        self._rng = rng
        self._began = now
        self._rounds = 0
        self._line_due = now + LINES_S
        self._line_pause_s = LINES_S
        self._was_alone = True

    @property
    def known(self) -> dict[str, Address]:
        """The members that were saved in the snapshot file and have not been seen since this node started."""
        return dict(self._known)

    def choose(
        self, seeds: Collection[Address], alive: Collection[Address], named: Collection[str], now: float
    ) -> list[Address]:
        """Return the addresses to join in the next round.

        ``alive`` holds the addresses of alive members, including ours. ``named`` holds the names of all members.
        """
        old = now - self._began > KNOWN_FOR_S
        self._known = {name: place for name, place in self._known.items() if not old and name not in named}
        known = list(self._known.values())
        if len(known) > CALLED_MAX:
            known = self._rng.sample(known, CALLED_MAX)
        return [address for address in dict.fromkeys((*seeds, *known)) if address not in alive]

    def pause_s(self, *, alone: bool) -> float:
        """Record that a round of join attempts has ended, and return the seconds to wait before the next round."""
        if alone is not self._was_alone:
            self._rounds = 0
        self._was_alone = alone
        pause_s = min(PAUSE_S_MIN * 2.0**self._rounds, ALONE_PAUSE_S_MAX if alone else PAUSE_S_MAX)
        self._rounds = min(self._rounds + 1, 16)
        return pause_s * self._rng.uniform(0.75, 1.25)

    def is_early(self, members: int) -> bool:
        """Return whether this member joined so recently that it should make an extra exchange of member lists.

        The result is False while this member is alone, and in clusters of more than ``EARLY_MEMBERS_MAX`` members.
        """
        return not self._was_alone and self._rounds <= EARLY_ROUNDS and members <= EARLY_MEMBERS_MAX

    def complaint(self, refusals: Mapping[str, str], now: float) -> str:
        """Return a log line that gives the reason why the join through each address failed.

        Returns "" if no join has failed, or if such a line was returned recently.
        """
        if now < self._line_due or not refusals:
            return ""
        self._line_pause_s = min(self._line_pause_s * 2, LINES_S_MAX)
        self._line_due = now + self._line_pause_s
        reasons = "; ".join(f"{place}: {why}" for place, why in list(refusals.items())[:CALLED_MAX])
        return f"no member of the cluster could be reached, retrying ({reasons})"


class Calls:
    """Resolves and joins the addresses that ``Contacts`` chooses.

    Joins and DNS look-ups run concurrently, because each takes many seconds to fail if its host is gone.
    """

    def __init__(
        self,
        name: str,
        options: Options,
        kernel: Kernel,
        clock: Clock,
        views: Views,
        driver: Driver,
        journal: Journal,
        spawn: Callable[[Coroutine[Any, Any, None]], object],
    ) -> None:
        self._name = name
        self._seeds = options.join
        self._hosts = options.hosts
        self._spawn = spawn
        self._kernel = kernel
        self._clock = clock
        self._views = views
        self._driver = driver
        self._journal = journal
        self._joins: dict[int, Address] = {}
        self._looking_up: set[Address] = set()
        self._refusals: dict[str, str] = {}

    def settled(self, event: JoinSettled) -> None:
        """Record the result of a join. Joins that an operator started are ignored."""
        place = self._joins.pop(event.join, None)
        if place is not None and event.joined:
            self._refusals.clear()
            self._journal.write(Level.INFO, f"exchanged states with {_shown(place)}")
        elif place is not None:
            self._note(place, event.refusals[place])

    async def keep(self, contacts: Contacts) -> None:
        """Keep retrying joins until no seed or saved member is left to try, or until this member leaves the cluster."""
        while self._kernel.serf.stage is Stage.STAYING:
            self._round(contacts)
            alone = self._is_alone()
            if alone and (complaint := contacts.complaint(self._refusals, self._clock.now())):
                self._journal.write(Level.WARN, complaint)
            await asyncio.sleep(contacts.pause_s(alone=alone))
            if alone and not self._is_alone():  # The extra push/pulls are counted from now.
                contacts.pause_s(alone=False)
            if contacts.is_early(len(self._views.all())):
                self._kernel.exchange(self._clock.now())
                self._driver.wake()
            elif not self._seeds and not contacts.known:
                return

    def call(self, place: Address, but: Collection[Address] = ()) -> None:
        """Join the cluster through the member at ``place``.

        If ``place`` has a host name, each IP address of that name is tried, except the addresses in ``but``.
        """
        if place not in self._looking_up:
            self._looking_up.add(place)
            self._spawn(self._call(place, but))

    def _is_alone(self) -> bool:
        return not any(view.status is Status.ALIVE and view.name != self._name for view in self._views.all())

    def _round(self, contacts: Contacts) -> None:
        views = self._views.all()
        alive = {view.address for view in views if view.status is Status.ALIVE}
        called = contacts.choose(self._seeds, alive, {view.name for view in views}, self._clock.now())
        called += [Address(self._hosts[name], at.port) for name, at in contacts.known.items() if name in self._hosts]
        for place in called:
            self.call(place, alive)

    async def _call(self, place: Address, but: Collection[Address]) -> None:
        try:
            found = await resolve(place)
        except NotFound as error:
            self._note(place, str(error))
            return
        finally:
            self._looking_up.discard(place)
        if place not in found:
            self._refusals.pop(_shown(place), None)
        with suppress(Leaving):
            for address in found:
                if address not in but and address not in self._joins.values():
                    self._joins[self._kernel.join([address], self._clock.now())] = address
        self._driver.wake()

    def _note(self, place: Address, why: str) -> None:
        """Remember why a join failed, for the next log line."""
        self._refusals.pop(_shown(place), None)
        self._refusals[_shown(place)] = why
        if len(self._refusals) > CALLED_MAX:
            del self._refusals[next(iter(self._refusals))]


def _shown(place: Address) -> str:
    return str(addresses.Address(*place))

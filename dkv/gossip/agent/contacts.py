"""Whom to call so that we are not alone: the seeds that operators named, and those that we knew before a restart.

While we are alone everybody is called again and again; later only those of them who are not with us, ever more seldom:
who lost its only contact early is an island, which neither gossip nor Serf's own reconnection ever finds. A newcomer
exchanges states out of turn besides: in a small cluster news is told so few times (the local profile: twice by each)
that one in twenty members misses some, and would hear of it with the next regular push/pull only.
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
from dkv.gossip.serf.roster import Stage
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
"""Serf's ReconnectInterval. The pauses double up to here, or to the one above while nobody answers."""

EARLY_ROUNDS: Final = 8
EARLY_MEMBERS_MAX: Final = 64
"""So many exchanges out of turn, within half a minute, up to this size of cluster: larger ones tell news more often."""

CALLED_MAX: Final = 16
"""Known members in one round; all seeds besides. Any one that answers tells of all others."""

KNOWN_FOR_S: Final = 24 * 3600.0
"""Serf's ReconnectTimeout: who was not seen for so long will not come back to its old address."""

LINES_S: Final = 5.0
LINES_S_MAX: Final = 60.0
"""Between two lines of log that say that nobody answers: the first, and what they grow to."""


class Contacts:
    """``known``: name → address, of the snapshot, without ourselves."""

    def __init__(self, known: Mapping[str, Address], rng: random.Random, now: float) -> None:
        self._known = dict(known)
        self._rng, self._began = rng, now
        self._rounds = 0
        self._line_due, self._line_pause_s = now + LINES_S, LINES_S
        self._was_alone = True

    @property
    def known(self) -> dict[str, Address]:
        """Those of the snapshot of whom we have not heard yet."""
        return dict(self._known)

    def choose(
        self, seeds: Collection[Address], alive: Collection[Address], named: Collection[str], now: float
    ) -> list[Address]:
        """The next round. ``alive``: addresses of living members, ours too; ``named``: all names that we know."""
        old = now - self._began > KNOWN_FOR_S
        self._known = {name: place for name, place in self._known.items() if not old and name not in named}
        known = list(self._known.values())
        if len(known) > CALLED_MAX:
            known = self._rng.sample(known, CALLED_MAX)
        return [address for address in dict.fromkeys((*seeds, *known)) if address not in alive]

    def pause_s(self, *, alone: bool) -> float:
        """Until the next round."""
        if alone is not self._was_alone:
            self._rounds = 0
        self._was_alone = alone
        pause_s = min(PAUSE_S_MIN * 2.0**self._rounds, ALONE_PAUSE_S_MAX if alone else PAUSE_S_MAX)
        self._rounds = min(self._rounds + 1, 16)
        return pause_s * self._rng.uniform(0.75, 1.25)

    def is_early(self, members: int) -> bool:
        """Time for an exchange out of turn? Once a round, not while we are alone."""
        return not self._was_alone and self._rounds <= EARLY_ROUNDS and members <= EARLY_MEMBERS_MAX

    def complaint(self, refusals: Mapping[str, str], now: float) -> str:
        """Nobody answered, place → why: a line for the log, empty if there was one lately."""
        if now < self._line_due or not refusals:
            return ""
        self._line_pause_s = min(self._line_pause_s * 2, LINES_S_MAX)
        self._line_due = now + self._line_pause_s
        reasons = "; ".join(f"{place}: {why}" for place, why in list(refusals.items())[:CALLED_MAX])
        return f"no member of the cluster could be reached, trying on ({reasons})"


# Calls the contacts, until we are not alone and for as long as one of them is not with us.


class Calls:
    """Of the member ``name``, which starts its tasks with ``spawn``.

    No call and no look-up waits for another: where a host has gone, they take many seconds to fail.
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
        self._name, self._seeds, self._hosts, self._spawn = name, options.join, options.hosts, spawn
        self._kernel, self._clock, self._views = kernel, clock, views
        self._driver, self._journal = driver, journal
        self._joins: dict[int, Address] = {}
        self._looking_up: set[Address] = set()
        self._refusals: dict[str, str] = {}

    def settled(self, event: JoinSettled) -> None:
        """A join is over, perhaps one of an operator's."""
        place = self._joins.pop(event.join, None)
        if place is not None and event.joined:
            self._refusals.clear()
            self._journal.write(Level.INFO, f"exchanged states with {_shown(place)}")
        elif place is not None:
            self._note(place, event.refusals[place])

    async def keep(self, contacts: Contacts) -> None:
        """Returns when there is nobody left to look for, or we leave."""
        while self._kernel.serf.stage is Stage.STAYING:
            self._round(contacts)
            alone = self._is_alone()
            if alone and (complaint := contacts.complaint(self._refusals, self._clock.now())):
                self._journal.write(Level.WARN, complaint)
            await asyncio.sleep(contacts.pause_s(alone=alone))
            if alone and not self._is_alone():  # The exchanges out of turn count from now.
                contacts.pause_s(alone=False)
            if contacts.is_early(len(self._views.all())):
                self._kernel.exchange(self._clock.now())
                self._driver.wake()
            elif not self._seeds and not contacts.known:
                return

    def call(self, place: Address, but: Collection[Address] = ()) -> None:
        """Exchange states with whoever is at ``place``; if it is a name, at each of its addresses ``but`` those."""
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
        """Keep the latest reasons for the next complaint."""
        self._refusals.pop(_shown(place), None)
        self._refusals[_shown(place)] = why
        if len(self._refusals) > CALLED_MAX:
            del self._refusals[next(iter(self._refusals))]


def _shown(place: Address) -> str:
    return str(addresses.Address(*place))

"""Connects the gossip state machine (``Kernel``) to its UDP socket, its TCP connections and the event loop's timer.

``Driver.pump`` delivers the kernel's events, sends its packets, opens its TCP streams, and sets the timer again. All
waiting datagrams are read before a timer fires, because they may hold the acks that the timer waits for.
"""

import asyncio
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, Final

from dkv.gossip.agent.datagrams import Datagrams
from dkv.gossip.agent.faulty_links import FaultyLinks
from dkv.gossip.agent.reception import Reception
from dkv.gossip.agent.sockets import Sockets
from dkv.gossip.agent.streams import Dialling, Listening, NoAnswer
from dkv.gossip.agent.views import Tally
from dkv.gossip.kernel import Kernel, KernelEvent
from dkv.gossip.memberlist.events import StreamRequest
from dkv.gossip.memberlist.profiles import Profile
from dkv.gossip.wire.packets import Envelope
from dkv.gossip.wire.particulars import Address
from dkv.gossip.wire.streams import StreamMessage
from dkv.runtime.clock import Clock
from dkv.runtime.connection_errors import contained

TIMER_SLACK_S: Final = 0.0015
"""The time added to each timer, because uvloop rounds to milliseconds and may fire up to 1.5 ms early.

Without this margin, a third of all timers would fire before their work is due.
"""

SLEEP_S_MAX: Final = 1.0
"""The longest time that the driver sleeps before it checks the gossip timers again.

Without this limit, a timer could fire much too late if the node's clock changes its speed during the sleep.
"""


class Driver:
    """Passes packets, TCP streams and the time to the gossip state machine, and performs the I/O that it requests.

    The callback ``deliver(event, now)`` receives each event of the state machine. The callback ``settle(now)`` is
    called after those events, before anything is sent.
    """

    def __init__(
        self,
        kernel: Kernel,
        sockets: Sockets,
        profile: Profile,
        *,
        clock: Clock,
        tally: Tally,
        new_nonce: Callable[[], bytes],
        spawn: Callable[[Coroutine[Any, Any, None]], object],
        deliver: Callable[[KernelEvent, float], None],
        settle: Callable[[float], None],
        refused: Callable[[str, Address, str], None],
        links: FaultyLinks | None,
    ) -> None:
        self._kernel = kernel
        self._profile = profile
        self._clock = clock
        self._spawn = spawn
        self._deliver = deliver
        self._settle = settle
        self._links = links
        self._listener = sockets.tcp
        self._reception = Reception(tally)
        self._datagrams = Datagrams(sockets.udp, tally, self._arrive, self.pump)
        self._dialling = Dialling(sockets.address.host, self._reception, tally, self._envelope, new_nonce, links)
        self._listening = Listening(
            self._reception,
            tally,
            self._answer,
            self._envelope,
            new_nonce,
            refused,
            spawn,
            profile.stream_timeout_s,
            links,
        )
        self._timer: asyncio.TimerHandle | None = None
        self._wake: asyncio.Handle | None = None
        self._closed = False

    async def open(self) -> None:
        """Start listening and gossiping. Raises ``OSError``."""
        await self._listening.open(self._listener)
        self._datagrams.open()
        self.pump()

    def close(self) -> None:
        """Close all sockets without sending anything. Calling this again does nothing."""
        self._closed = True
        for handle in (self._timer, self._wake):
            if handle is not None:
                handle.cancel()
        self._datagrams.close()
        self._listening.close()
        self._listener.close()
        self._reception.close()
        if self._links is not None:
            self._links.close()

    def wake(self) -> None:
        """Schedule a call of ``pump``, which sends pending output. Call this after a command to the state machine."""
        if self._wake is None and not self._closed:
            self._wake = asyncio.get_running_loop().call_soon(self.pump)

    def pump(self) -> None:
        """Deliver the gossip state machine's events, send its packets and TCP requests, and set its next timer."""
        if self._closed:
            return
        if self._wake is not None:
            self._wake.cancel()
            self._wake = None
        try:
            self._drain_kernel(self._clock.now())
        finally:  # Even if a handler raised: without its timer, this member would be declared dead.
            self._set_timer()

    def _drain_kernel(self, now: float) -> None:
        while (event := self._kernel.next_event(now)) is not None:
            self._deliver(event, now)
        self._settle(now)
        if self._closed:
            return
        for data, address in self._kernel.packets_to_send(now):
            if self._links is None:
                self._datagrams.send(data, address)
            else:
                self._links.send(self._datagrams.send, data, address)
        for request in self._kernel.streams_to_open(now):
            self._spawn(self._ask(request))

    def _set_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        if not self._closed:
            pause_s = min(self._clock.until(self._kernel.next_timer()), SLEEP_S_MAX)
            self._timer = asyncio.get_running_loop().call_later(pause_s + TIMER_SLACK_S, self._fire)

    def _fire(self) -> None:
        self._datagrams.drain()
        if not self._closed:
            self._kernel.fire_timer(self._clock.now())
        self.pump()

    # --- datagrams ----------------------------------------------------------------------------------------------------

    def _arrive(self, data: bytes, source: Address) -> None:
        if self._links is None:
            self._take(data, source)
        else:
            self._links.receive(self._take_and_wake, data, source)

    def _take(self, data: bytes, source: Address) -> None:
        with contained(None):
            self._kernel.receive_packet(data, source, self._clock.now())

    def _take_and_wake(self, data: bytes, source: Address) -> None:
        if not self._closed:
            self._take(data, source)
            self.wake()

    # --- streams ------------------------------------------------------------------------------------------------------

    def _envelope(self) -> Envelope:
        return self._kernel.swim.envelope

    def _answer(self, request: StreamMessage, source: Address) -> StreamMessage | None:
        answer = self._kernel.receive_stream(request, source, self._clock.now())
        self.wake()
        return answer

    async def _ask(self, request: StreamRequest) -> None:
        timeout_s = min(self._clock.until(request.deadline), self._profile.stream_timeout_s)
        try:
            answer = await self._dialling.ask(request, timeout_s)
        except NoAnswer as error:
            report: Callable[[float], None] = partial(self._kernel.stream_failed, request.stream, str(error))
        else:
            report = partial(self._kernel.stream_done, request.stream, answer)
        with contained(None):
            report(self._clock.now())
        self.wake()

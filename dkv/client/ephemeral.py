"""A key that lives as long as a block runs: ``with client.ephemeral("services/a", "10.0.0.1:80", ttl=10):``.

Invariant: after its first write, the client changes the key only if it has written the current value itself, or if the
key is missing. So renewal and deletion use ``cas`` with the revision of its last write, and setting the key again uses
``cas=0``. A write with an unknown outcome is *unsettled*: it is repeated with the same idempotency id until its
revision is known, so that it is never mistaken for another program's write.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Awaitable, Callable, Generator
from contextlib import suppress
from functools import partial
from types import TracebackType
from typing import Any, Final, Self

from dkv.client import arguments, calls, cleanup
from dkv.client.calls import Call
from dkv.client.locks import Steps, drive, drive_async, in_loop, log_warning, random_id
from dkv.client.protocol import Answer
from dkv.errors import BadArgument, CasMismatch, DkvError, Outcome

REMOVAL_TIMEOUT_S: Final = 2.0
"""The timeout of each request at the end of the block. If no node can be reached, the key expires by itself."""

RENEWAL_TIMEOUT_S_MIN: Final = 1.0
RENEWAL_TIMEOUT_S_MAX: Final = 5.0
"""A renewal's timeout is two thirds of the time to live, within these bounds."""

RETRY_S: Final = 0.25
"""The pause after a renewal that has failed at all nodes."""

Run = Callable[[Call[Any], float], Any]


class Registration:
    """The state machine of one ephemeral key, from its first write to its deletion. Does no I/O.

    The renewing thread and the end of the block may run concurrently, without a lock. The thread stores a write in
    ``_unsettled`` before it reads ``is_over``, and ``removing`` sets ``is_over`` before it reads ``_unsettled``. So
    ``removing`` sees every write that is sent.
    """

    def __init__(self, key: str, value: str | bytes, ttl_s: float, new_id: Callable[[], str] = random_id) -> None:
        self.key, self._value, self.ttl_s, self._new_id = key, value, ttl_s, new_id
        self.revision = 0
        """The revision of this program's last write of the key; 0 while none is known."""
        self.is_over = self.is_lost = self.is_removal_pending = False
        self._unsettled: Call[Answer] | None = None
        self._is_in_doubt = False

    def registering(self, timeout_s: float) -> Steps:
        """Write the key for the first time. This replaces any value, so that a restarted service can register."""
        self._unsettled = calls.put(self.key, self._value, cas=None, ttl_s=self.ttl_s, id=self._new_id())
        try:
            yield from self._settling(timeout_s)
        except GeneratorExit:
            raise
        except BaseException:
            yield from self.removing()
            raise

    def renewing(self) -> Steps:
        """Renew the key once, or set it again if it is gone. Raises the ``DkvError`` of a call that failed."""
        timeout_s = min(max(self.ttl_s * 2 / 3, RENEWAL_TIMEOUT_S_MIN), RENEWAL_TIMEOUT_S_MAX)
        if self._unsettled is None:
            if self.revision and (yield from self._is_renewed(timeout_s)):
                return
            if self.is_lost:
                return
            self.revision = 0
            self._unsettled = calls.put(self.key, self._value, cas=0, ttl_s=self.ttl_s, id=self._new_id())
        if not self.is_over:
            with suppress(CasMismatch):
                yield from self._settling(timeout_s)

    def removing(self) -> Steps:
        """Delete the key if it is still this program's. ``is_removal_pending`` stays set if that is interrupted."""
        self.is_over = self.is_removal_pending = True
        with suppress(DkvError):
            yield from self._settling(REMOVAL_TIMEOUT_S)
            if self.revision and not self.is_lost:
                yield calls.delete(self.key, cas=self.revision, id=self._new_id()), REMOVAL_TIMEOUT_S
        self.is_removal_pending = False

    def _is_renewed(self, timeout_s: float) -> Generator[tuple[Call[Any], float], Any, bool]:
        try:
            answer: Answer = yield calls.renew(self.key, self.ttl_s, cas=self.revision, id=self._new_id()), timeout_s
        except CasMismatch as error:
            self.is_lost = bool(error.details.get("revision"))  # A missing key is at revision 0.
            return False
        return answer.found

    def _settling(self, timeout_s: float) -> Steps:
        """Send the write in ``_unsettled``, if there is one. It stays there for as long as its outcome is unknown."""
        call, was_in_doubt = self._unsettled, self._is_in_doubt
        if call is None:
            return
        self._is_in_doubt = True
        try:
            self.revision = (yield call, timeout_s).revision
        except CasMismatch:
            self.is_lost, self._unsettled = True, None
            raise
        except DkvError as error:
            if error.outcome is Outcome.NOT_APPLIED and not was_in_doubt:
                self._unsettled, self._is_in_doubt = None, False
            raise
        self._unsettled, self._is_in_doubt = None, False


class _Block:
    """What the blocking and the asynchronous context manager have in common."""

    def __init__(self, key: str, value: str | bytes, ttl: float, timeout_s: float) -> None:
        self.key, self._value, self._ttl_s = arguments.text("key", key), value, arguments.ttl("ttl", ttl)
        calls.put(self.key, value, cas=None, ttl_s=self._ttl_s, id="")  # Only to validate the arguments early.
        self._timeout_s = timeout_s
        self._registration: Registration | None = None
        self._has_ended = threading.Event()
        self._pid = 0

    @property
    def revision(self) -> int:
        """The revision of this program's last write of the key. It changes when the key is set again."""
        return 0 if self._registration is None else self._registration.revision

    @property
    def is_lost(self) -> bool:
        """Whether another program has written the key. From then on it is neither renewed nor deleted."""
        return self._registration is not None and self._registration.is_lost

    def check(self) -> None:
        """Raises ``CasMismatch`` if the key ``is_lost``."""
        if self.is_lost:
            raise CasMismatch(self._loss())

    def _loss(self) -> str:
        return f"Another program has written the ephemeral key {self.key!r}, so this one leaves it alone from now on."

    def _begin(self) -> Registration:
        if self._registration is not None and not self._registration.is_over and self._pid == os.getpid():
            raise BadArgument(f"This object keeps the key {self.key!r} already; make one for each block.")
        self._registration = Registration(self.key, self._value, self._ttl_s)
        self._has_ended, self._pid = threading.Event(), os.getpid()
        return self._registration

    def _end(self) -> Registration | None:
        """Stop renewing, and return the registration to remove.

        Returns None in a forked child, because the key belongs to the parent.
        """
        if self._pid != os.getpid():
            return None
        self._has_ended.set()
        return self._registration

    def _renew_in_thread(self, registration: Registration, run: Run, on_lost: Callable[[], None] | None) -> None:
        """Start the renewing thread.

        The asyncio client uses a thread too, because a task would be late whenever another one blocks the event loop.
        """
        given = registration, run, on_lost, self._has_ended
        threading.Thread(target=self._renew, args=given, name=f"dkv-ephemeral-{self.key[:40]}", daemon=True).start()

    def _renew(
        self, registration: Registration, run: Run, on_lost: Callable[[], None] | None, has_ended: threading.Event
    ) -> None:
        is_failing, interval_s = False, min(registration.ttl_s / 3, threading.TIMEOUT_MAX)
        while not registration.is_lost and not has_ended.wait(min(RETRY_S, interval_s) if is_failing else interval_s):
            try:
                drive(registration.renewing(), run)
                is_failing = False
            except DkvError as error:
                if not is_failing and not has_ended.is_set():
                    log_warning(f"dkv: the ephemeral key {self.key!r} is not renewed; still trying. {error.message}")
                is_failing = True
        if not has_ended.is_set():
            log_warning(f"dkv: {self._loss()}")
            if on_lost is not None:
                on_lost()


class Ephemeral(_Block):
    """The context manager that ``Client.ephemeral`` returns. It can be entered again once it was left."""

    def __init__(
        self, key: str, value: str | bytes, ttl: float, timeout_s: float, run: Run, on_lost: Callable[[], None] | None
    ) -> None:
        super().__init__(key, value, ttl, timeout_s)
        self._run, self._on_lost = run, on_lost

    def __enter__(self) -> Self:
        registration = self._begin()
        self._drive(registration, registration.registering(self._timeout_s))
        self._renew_in_thread(registration, self._run, self._on_lost)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if (registration := self._end()) is not None:
            self._drive(registration, registration.removing())

    def _drive(self, registration: Registration, steps: Steps) -> None:
        """Run ``steps``. If Ctrl-C or gevent's timeout interrupts a removal, finish it in a thread."""
        try:
            drive(steps, self._run)
        finally:
            if registration.is_removal_pending:
                cleanup.detach(lambda: drive(registration.removing(), self._run))


class AsyncEphemeral(_Block):
    """The context manager that ``AsyncClient.ephemeral`` returns.

    ``blocking()`` creates a blocking client for the renewing thread. It returns two functions: one runs a call, and the
    other closes that client.
    """

    def __init__(
        self,
        key: str,
        value: str | bytes,
        ttl: float,
        timeout_s: float,
        run: Callable[[Call[Any], float], Awaitable[Any]],
        blocking: Callable[[], tuple[Run, Callable[[], None]]],
        on_lost: Callable[[], None] | None,
    ) -> None:
        super().__init__(key, value, ttl, timeout_s)
        self._run, self._blocking, self._on_lost = run, blocking, on_lost
        self._close: Callable[[], None] = lambda: None

    async def __aenter__(self) -> Self:
        import asyncio  # Imported here to keep the blocking client's import fast.

        registration = self._begin()
        await self._drive(registration, registration.registering(self._timeout_s))
        run, self._close = self._blocking()
        self._renew_in_thread(registration, run, in_loop(asyncio.get_running_loop(), self._on_lost))
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if (registration := self._end()) is not None:
            self._close()
            await self._drive(registration, registration.removing())

    async def _drive(self, registration: Registration, steps: Steps) -> None:
        """Run ``steps``. If the task is cancelled during a removal, finish it in a thread."""
        import asyncio

        try:
            await drive_async(steps, self._run)
        except asyncio.CancelledError:
            if registration.is_removal_pending:
                await cleanup.detach_and_wait(partial(_remove, registration, *self._blocking()))
            raise


def _remove(registration: Registration, run: Run, close: Callable[[], None]) -> None:
    try:
        drive(registration.removing(), run)
    finally:
        close()

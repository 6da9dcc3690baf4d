"""Records the exceptions that Locust only logs, or does not forward from a worker to its master.

Locust itself reports exceptions in tasks and in ``on_start``. It misses those in ``on_stop`` and
in message listeners. It also misses those that do not derive from ``Exception``, such as ``gevent.Timeout``.
"""

import logging
from collections.abc import Callable
from functools import wraps
from typing import Any

import locust
from gevent import GreenletExit
from gevent.pool import Group
from locust import exception as control

from dkv_harness.runtime.masking import masked

USER = "user"
LISTENER = "listener"
OWN = "dkv"
"""The source name under which exceptions from dkv's own listeners and greenlets are recorded."""
DEFECT = "a defect in dkv's own code broke the test, so its results may be wrong; please report the log's traceback"
NO_ERRORS = (
    *(control.StopTest, control.StopUser, GreenletExit, KeyboardInterrupt),
    *(control.RescheduleTask, control.RescheduleTaskImmediately, control.InterruptTaskSet),
)
"""The exceptions by which Locust stops or reschedules a user. They are control flow, not errors."""
TEXT_CHARACTERS_MAX = 200
"""The maximum length of a recorded exception message, which may contain a whole response. The log has the full text."""


class Raised:
    """Collects the exceptions that no test verdict has included yet. Only the first from each source is kept."""

    def __init__(self) -> None:
        self._first: dict[str, str] = {}
        self.has_taken_flag = False
        """Whether ``take`` has ever cleared ``unhandled_greenlet_exception``, the flag that makes Locust exit with code
        2.
        """
        self.has_defect = False
        """Whether ``guarded`` has ever caught an exception. The process then never exits with 0."""

    def add(self, taken: dict[str, str]) -> None:
        """Add the exceptions that ``take`` returned, whether in this process or in another."""
        self._first = taken | self._first

    def take(self) -> dict[str, str]:
        """Remove the recorded exceptions, and return their messages by source.

        The message is "" for an exception in an event listener, because Locust sets only a flag for those.
        """
        if locust.log.unhandled_greenlet_exception:
            locust.log.unhandled_greenlet_exception = False
            self.has_taken_flag = True
            self.add({LISTENER: ""})
        first, self._first = self._first, {}
        return first

    @property
    def is_flagged(self) -> bool:
        """Whether Locust would exit with code 2 because of an unhandled exception that no test verdict has included."""
        return bool(locust.log.unhandled_greenlet_exception)

    def restore_flag(self) -> None:
        """Restore Locust's flag for unhandled exceptions if ``take`` has cleared it, so that Locust's exit code shows
        them.
        """
        locust.log.unhandled_greenlet_exception = self.has_taken_flag

    def note(self, source: str, error: BaseException) -> None:
        """Record an exception. If it propagates through several sources, it is attributed to the first of them."""
        if not isinstance(error, NO_ERRORS):
            text = f"{type(error).__name__}: {error}".removesuffix(": ")
            self.add({vars(error).setdefault("dkv_source", source): masked(text)[:TEXT_CHARACTERS_MAX]})

    def noting(self, source: str, function: Callable[..., Any]) -> Callable[..., Any]:
        """Return ``function``, wrapped so that an exception which leaves it is noted."""

        @wraps(function)
        def noted(*arguments: Any, **options: Any) -> Any:
            try:
                return function(*arguments, **options)
            except BaseException as error:
                self.note(source, error)
                raise

        return noted

    def guarded(self, function: Callable[..., Any], then: Callable[[], None] = lambda: None) -> Callable[..., Any]:
        """Wrap one of dkv's own functions so that its exceptions are caught.

        A caught exception is logged and recorded under the source OWN, and then the callback ``then`` is called. The
        exception is not re-raised, because Locust would attribute it to the locustfile.
        """

        @wraps(function)
        def guard(*arguments: Any, **options: Any) -> Any:
            try:
                return function(*arguments, **options)
            except NO_ERRORS:
                raise
            except Exception as error:
                # A greenlet that is killed while ``threading`` takes a lock back goes on to release that lock.
                if isinstance(error, RuntimeError) and isinstance(error.__context__, GreenletExit):
                    raise GreenletExit from None
                if OWN not in self._first:  # A listener of requests would fill the log.
                    logging.getLogger(__name__).exception("dkv: unexpected exception in dkv's own code")
                self.note(OWN, error)
                self.has_defect = True
                return then()

        return guard


RAISED = Raised()
"""The single instance for this process. It is global because the Locust classes that report to it are global."""


class OwnGreenlets(Group):  # type: ignore[misc]
    """A gevent group for dkv's own greenlets. An exception in any of them is logged and recorded in RAISED."""

    def spawn(self, function: Callable[..., Any], *arguments: Any) -> Any:
        return super().spawn(RAISED.guarded(function), *arguments)


def package_of(function: object) -> str:
    return str(getattr(function, "__module__", "")).partition(".")[0]

"""Keeps a locustfile from bypassing the test's verdict by calling ``sys.exit`` or by failing in a ``quit`` listener.

Both need handling. gevent ends the process at once when any greenlet calls ``sys.exit``. And Locust chooses its exit
code before it fires the ``quit`` event.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any

from gevent import get_hub

from dkv_harness.load.patches.raised import DEFECT, RAISED, package_of

if TYPE_CHECKING:  # Importing Locust patches the standard library.
    from locust.env import Environment


class Exits:
    """Intercepts each ``SystemExit`` that would skip Locust's shutdown, and passes it to ``breaking_off``.

    That function can then report the exit, or change the exit code.
    """

    def __init__(self, environment: Environment, breaking_off: Callable[[SystemExit], None]) -> None:
        self._environment = environment
        self._breaking_off = breaking_off
        self._has_shut_down = False

    def install(self) -> None:
        """Wrap gevent's hub and Locust's ``quitting`` and ``quit`` events.

        Call it once, and only if the process was started by the ``locust`` command.
        """
        hub = get_hub()
        hooks: Any = self._environment.events  # Their methods are replaced.
        hub.handle_system_error = partial(self._on_system_error, hub.handle_system_error)
        hooks.quitting.fire = partial(self._fire, hooks.quitting, hooks.quitting.fire)
        hooks.quit.fire = partial(self._fire_quit, hooks.quit, hooks.quit.fire)

    def _on_system_error(self, handle: Callable[..., None], kind: type, error: object, *more: Any) -> None:
        try:
            if isinstance(error, SystemExit) and not self._has_shut_down:
                self._breaking_off(error)
        finally:
            handle(kind, error, *more)

    def _fire_quit(self, hook: Any, fire: Callable[..., None], exit_code: int) -> None:
        """Fire Locust's ``quit`` event, with dkv's listeners last.

        dkv's listeners set a failing exit code if an earlier listener has failed. Locust has already chosen its own
        code by then, so this method exits with the new one.
        """
        hook._handlers.sort(key=lambda handler: package_of(handler) == "dkv_harness")
        self._fire(hook, fire, exit_code=exit_code)
        self._has_shut_down = True
        if (code := self._environment.process_exit_code) and code != exit_code:
            sys.exit(code)
        if RAISED.has_defect and not exit_code:
            sys.exit(f"dkv: {DEFECT}")

    def _fire(self, hook: Any, fire: Callable[..., None], **arguments: Any) -> None:
        listeners, hook._handlers = hook._handlers, [partial(self._call, listener) for listener in hook._handlers]
        try:
            fire(**arguments)
        finally:
            hook._handlers = listeners

    def _call(self, listener: Callable[..., None], /, **arguments: Any) -> None:
        """Call one of Locust's shutdown listeners.

        If the listener calls ``sys.exit(0)``, the shutdown continues. The exit code becomes 0, unless a failing code is
        already set.
        """
        try:
            listener(**arguments)
        except SystemExit as error:
            if not is_success(error):
                self._breaking_off(error)
                raise
            self._environment.process_exit_code = self._environment.process_exit_code or 0


def is_success(error: SystemExit) -> bool:
    return error.code in (None, 0)

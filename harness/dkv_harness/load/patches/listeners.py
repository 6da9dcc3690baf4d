"""Adds dkv's listeners to Locust's events at chosen positions. Locust itself can only append a listener.

The order matters, because a locustfile's listener may take long, send requests, or raise an exception that skips the
remaining listeners. Each of dkv's listeners is wrapped by ``RAISED.guarded``. Locust fires ``quitting`` in reverse
order, so there the first listener is called last.
"""

from collections.abc import Callable
from typing import Any

from dkv_harness.load.patches.parts import wrap
from dkv_harness.load.patches.raised import RAISED, package_of

Listener = Callable[..., Any]


def add(hook: Any, listener: Listener) -> None:
    hook.add_listener(RAISED.guarded(listener))


def add_first(hook: Any, listener: Listener) -> None:
    hook._handlers.insert(0, RAISED.guarded(listener))


def add_after_locusts(hook: Any, listener: Listener) -> None:
    """Add a listener between Locust's own and those of the locustfile."""
    add_first(hook, listener)
    hook._handlers.sort(key=lambda each: package_of(each) != "locust")


def add_last(hook: Any, listener: Listener) -> None:
    """Add a listener that is always called after all other listeners, including those that are added later."""
    guarded = hook.add_listener(RAISED.guarded(listener))

    def fire(inner: Listener, **arguments: Any) -> None:
        hook.remove_listener(guarded)
        hook.add_listener(guarded)
        inner(**arguments)

    wrap(hook, "fire", fire)


def around(hook: Any, before: Listener, after: Listener) -> None:
    """Call ``before`` and ``after`` around all listeners of a Locust event, even if it is fired in reverse order."""

    def fire(inner: Listener, **arguments: Any) -> None:
        RAISED.guarded(before)()
        try:
            inner(**arguments)
        finally:
            RAISED.guarded(after)()

    wrap(hook, "fire", fire)


def has_others_of_requests(hook: Any) -> bool:
    """Whether anything but dkv and Locust's statistics listens to the ``request`` event. Locust's telemetry counts."""
    others = [each for each in hook._handlers if package_of(each) != "dkv_harness"]
    return any(getattr(each, "__module__", "") != "locust.runners" for each in others)


def has_others(*hooks: Any) -> bool:
    """Whether a locustfile or its libraries listen to one of these events."""
    return any(package_of(each) not in ("locust", "dkv_harness") for hook in hooks for each in hook._handlers)

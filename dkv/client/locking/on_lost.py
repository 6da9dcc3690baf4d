"""Validates ``on_lost`` callbacks. An unusable callback is refused up front, and not when the lock or key is lost."""

import inspect
from collections.abc import Callable
from functools import partial

from dkv.client.logs import log_warning
from dkv.errors import BadArgument

OnLost = Callable[[], object]
"""A function without arguments. An ``AsyncClient`` awaits its result, if that can be awaited."""

_USE_ASYNC = "the blocking client has no event loop to run it in. Give a plain function, or use an AsyncClient"


def for_loop(on_lost: OnLost | None) -> OnLost | None:
    """Validate an ``on_lost`` callback for the asyncio client, and return it. Raises ``BadArgument``."""
    if on_lost is not None and not callable(on_lost):
        raise BadArgument(
            f"on_lost is of type {type(on_lost).__name__}, but must be a function: pass it without calling it. "
            "Nothing was sent."
        )
    if _is(inspect.isgeneratorfunction, on_lost) or _is(inspect.isasyncgenfunction, on_lost):
        raise BadArgument("on_lost is a generator function, so calling it would not run it. Nothing was sent.")
    return on_lost


def for_thread(on_lost: OnLost | None) -> Callable[[], None]:
    """Validate an ``on_lost`` callback for the blocking client, and return a wrapper that calls it.

    Raises ``BadArgument``, for example for a coroutine function.
    """
    if _is(inspect.iscoroutinefunction, for_loop(on_lost)):
        raise BadArgument(f"on_lost is a coroutine function, and {_USE_ASYNC}. Nothing was sent.")

    def tell() -> None:
        if on_lost is not None and inspect.iscoroutine(result := on_lost()):  # A lambda hides it until now.
            result.close()
            log_warning(f"dkv: on_lost has returned a coroutine, which did not run: {_USE_ASYNC}.")

    return tell


def _is(check: Callable[[object], bool], function: object) -> bool:
    """Apply ``check`` to a function, or to the ``__call__`` of an object."""
    while isinstance(function, partial):
        function = function.func
    return check(function) or (callable(function) and check(type(function).__call__))

"""The rules for what dkv's Python clients may raise and return. No I/O.

A client that breaks them would crash the code that calls it. These rules tell that from a bug of the testbed, so that
the run ends with a violation and a report.
"""

import errno
import inspect
import traceback
from collections.abc import Iterator, Mapping
from types import FrameType, UnionType

from dkv import client
from dkv.client import DkvError
from dkv.client.watches.watch_aio import AsyncWatch
from dkv_harness.history.records import Check, Validity, declare_check

NAME = declare_check("client results", "dkv's Python clients raise and return only what their manual says")
PUBLIC_CLASSES = (
    *(client.Client, client.Scan, client.Watch, client.Mirror, client.Lock, client.Ephemeral),
    *(client.AsyncClient, client.AsyncScan, AsyncWatch, client.AsyncMirror, client.AsyncLock, client.AsyncEphemeral),
    *(client.Election, client.HeldLock, client.Txn),
)
"""The classes whose methods a program calls. The testbed also uses inner modules of the client, at its own risk."""
EXHAUSTED = frozenset({errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.ENOSPC})
RESULTS: Mapping[str, type | UnionType] = {
    "get": str | bytes | None,
    "get_row": client.Row | None,
    "wait": client.Row | None,
    "set": int,
    "incr": int,
    "count": int,
    "delete_prefix": int,
    "delete": bool,
    "renew": bool,
    "batch": list,
    "commit": client.TxnResult,
    "lock_state": client.LockState,
    "leader": client.Holder | None,
    "snapshot": Mapping,
    "watch": client.WatchEvent,
    "next": client.Item | client.WatchEvent | str,
}
"""What each method may return. ``leader`` is an election's, ``watch`` means an event, and ``next`` any item."""


class WrongResult(Exception):
    """A client has returned something that its manual excludes."""


def check_result(method: str, result: object) -> None:
    """Raise ``WrongResult`` if ``method`` may never return ``result``."""
    is_right = isinstance(result, RESULTS.get(method, object))
    if method == "batch" and isinstance(result, list):
        is_right = all(isinstance(answer, client.Answer | DkvError) for answer in result)
    if not is_right:
        raise WrongResult(f"a client's {method} returned {result!r:.300}")


def violation_of(error: BaseException) -> Check | None:
    """Return the violation if ``error``, or an error of that group, shows that a client has broken these rules."""
    for leaf in leaves(error):
        if sentence := _objection(leaf):
            lines = "".join(traceback.format_exception(leaf, chain=False)).splitlines()
            return Check(name=NAME, validity=Validity.INVALID, sentence=sentence, last_operations=tuple(lines))
    return None


def leaves(error: BaseException) -> Iterator[BaseException]:
    """Yield the errors in nested groups, or ``error`` itself if it is no group."""
    if isinstance(error, BaseExceptionGroup):
        for each in error.exceptions:
            yield from leaves(each)
    else:
        yield error


def _objection(error: BaseException) -> str:
    if isinstance(error, WrongResult):
        return str(error)
    if not _is_allowed(error) and (method := _client_method(error)):
        return f"{method} raised {error!r:.300}, which is no DkvError"
    return ""


def _is_allowed(error: BaseException) -> bool:
    """Whether the error is one of dkv's, a cancellation, or a sign that the machine has run out of something."""
    match error:
        case DkvError() | MemoryError():
            return True
        case OSError():
            return error.errno in EXHAUSTED
        case RuntimeError():
            return "can't start new thread" in str(error)
    return not isinstance(error, Exception)


def _client_method(error: BaseException) -> str:
    """Return the method of a client that the testbed has called and that has raised ``error``, or "".

    Only the frames below the testbed's last one count, since a client also passes on the errors of callbacks.
    """
    method = ""
    for frame, _ in traceback.walk_tb(error.__traceback__):
        if frame.f_globals.get("__name__", "").startswith("dkv_harness."):
            method = ""
        elif not method and isinstance(receiver := _first_argument(frame), PUBLIC_CLASSES):
            method = f"{type(receiver).__name__}.{frame.f_code.co_name}"
    return method


def _first_argument(frame: FrameType) -> object:
    names, rest, _, values = inspect.getargvalues(frame)
    if frame.f_code.co_argcount:
        return values.get(names[0])
    arguments = values.get(rest or "")
    return arguments[0] if isinstance(arguments, tuple) and arguments else None

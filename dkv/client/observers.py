"""Tells the application what its client does: each finished call, each lost lock, and which mirrors are open.

Invariant: an observer's exception is logged, and changes no result. Observers are called without the client's lock.
"""

import inspect
import os
import sys
from collections.abc import Callable
from contextvars import ContextVar
from dataclasses import dataclass
from types import TracebackType
from typing import Any, Protocol, Self
from weakref import WeakValueDictionary

import msgspec

from dkv.client.kernel.core import Operation
from dkv.client.logs import log_exception
from dkv.client.requests.calls import Call, Kind
from dkv.client.requests.steps import Done
from dkv.errors import BadArgument, DkvError
from dkv.protocol.command_names import UNKNOWN, WRITING_BATCH, command_of


@dataclass(frozen=True, slots=True)
class FinishedCall:
    """One call that has ended, as ``on_call`` gets it. Each page of a scan, and each poll of a wait, is a call.

    - ``command``: as in the nodes' metrics, such as "get", "txn" or "scan". An admin's call is named after its route.
    - ``duration_s``: the whole time, with all retries.
    - ``attempts``: the number of requests that were begun for it.
    - ``node``: ``host:port`` of the node that answered, or that failed last. None if no node was asked.
    - ``error``: the error's code, such as "TIMEOUT", or the class name of another exception. None after a success.
    - ``is_background``: it is a renewal of locks or ephemeral keys, which the client has sent by itself.
    """

    command: str
    duration_s: float
    attempts: int
    node: str | None
    error: str | None
    is_background: bool


OnCall = Callable[[FinishedCall], object]

_is_observing = ContextVar("dkv_is_observing", default=False)
"""Whether an observer is running. Its own calls are not reported, since each report would cause another."""


class ObservedMirror(Protocol):
    """What an observer may ask of a mirror."""

    _prefix: str

    @property
    def _is_open(self) -> bool: ...

    @property
    def trouble(self) -> DkvError | None: ...

    @property
    def age_s(self) -> float: ...


class Observers:
    """The observers of one client, which its helpers in background threads share. ``on_call`` is its argument."""

    def __init__(self, on_call: OnCall | None) -> None:
        if on_call is not None and (not callable(on_call) or inspect.iscoroutinefunction(on_call)):
            raise BadArgument("on_call must be a plain function of one argument, also for an AsyncClient.")
        self.on_call = on_call
        self.of_calls: tuple[OnCall, ...] = () if on_call is None else (on_call,)
        self.of_lost_locks: tuple[Callable[[], object], ...] = ()
        self._mirrors: WeakValueDictionary[int, ObservedMirror] = WeakValueDictionary()

    def add_mirror[M: ObservedMirror](self, mirror: M) -> M:
        self._mirrors[id(mirror)] = mirror  # A mapping cannot be hashed.
        return mirror

    def open_mirrors(self) -> list[ObservedMirror]:
        mirrors = [reference() for reference in self._mirrors.valuerefs()]
        return [mirror for mirror in mirrors if mirror is not None and mirror._is_open]

    def note_lost_lock(self) -> None:
        for observer in self.of_lost_locks:
            observer()

    def note_call(self, finished: FinishedCall) -> None:
        for observer in () if _is_observing.get() else self.of_calls:
            try:
                with _is_observing.set(True):
                    observer(finished)
            except Exception as error:
                log_exception(
                    f"dkv: on_call has raised an exception. The result of the {finished.command} stands.", error
                )


class CallReport:
    """A context manager around one call, which reports its end. The block sets ``operation`` and ``done``."""

    def __init__(self, observers: Observers, clock: Callable[[], float], call: Call[Any]) -> None:
        self.operation: Operation[Any] | None = None
        self.done: Done[Any] | None = None
        self._observers = observers
        self._clock = clock
        self._call = call
        self._began_at = clock()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        node = None if self.done is None else self.done.node
        code = None if kind is None else kind.__name__
        if isinstance(error, DkvError):
            node = error.node
            code = error.code
        finished = FinishedCall(
            command=_command_name(self._call),
            duration_s=self._clock() - self._began_at,
            attempts=0 if self.operation is None else self.operation.attempt_count,
            node=node,
            error=code,
            is_background=self._call.kind is Kind.RENEWAL,
        )
        self._observers.note_call(finished)


def _command_name(call: Call[Any]) -> str:
    if call.f:
        return call.f
    request = call.request
    command = command_of(request.method, request.path)
    if command is UNKNOWN:
        return WRITING_BATCH.name if request.body.startswith(b"[") else str(msgspec.json.decode(request.body)["cmd"])
    return command.name or request.path.partition("?")[0].removeprefix("/v1").split("/")[1]


def program_name() -> str:
    """Return the base name of the running program, or the package's name after ``python -m``."""
    arguments = getattr(sys, "argv", None)
    path = arguments[0] if arguments else None  # A test may have replaced it, as with [None, "--flag"].
    folder, name = os.path.split(path if isinstance(path, str) else "")
    if name == "__main__.py":
        name = os.path.basename(folder)
    return "python" if name in ("", "-", "-c", "-m") else name

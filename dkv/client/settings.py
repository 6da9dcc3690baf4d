"""The base of both clients: their state in each process, and their creation from variables or from a pickle."""

import os
import random
import threading
import time
from collections.abc import Callable, Iterable
from typing import Any, Final, Self, TypedDict, Unpack

from dkv.client import forks
from dkv.client.access import read_token
from dkv.client.history import History
from dkv.client.kernel.nodes import parse_addresses
from dkv.client.kernel.retry import Retry
from dkv.client.locking.ephemeral import Owner
from dkv.client.locking.locks import new_renewals
from dkv.client.locking.renewals import Renewals, Runner
from dkv.client.observers import OnCall
from dkv.client.outages import Health, Subject
from dkv.client.process_state import ProcessState
from dkv.client.requests.arguments import Duration, ReadLevel
from dkv.client.session import Session, process_in
from dkv.client.transport.trust import Trust
from dkv.client.watches.watching import MirrorTerms, Watching
from dkv.errors import BadArgument
from dkv.runtime.certificates import explain

DEFAULT_NODES: Final = "127.0.0.1:30001"


class Settings(TypedDict, total=False):
    """The arguments of both clients."""

    nodes: str | Iterable[str]
    timeout: Duration
    level: ReadLevel
    retry: Retry | None
    history: History | None
    session: bool
    idempotent: bool
    process: int
    clock: Callable[[], float]
    rng: random.Random | None
    token: str | None
    ca: Trust
    spread_reads: bool
    name: str | None
    on_call: OnCall | None


class Configured[S: ProcessState]:
    """The base of both clients. ``Client`` describes the arguments."""

    _new_state: Callable[[Session], S]

    def __init__(
        self,
        nodes: str | Iterable[str],
        timeout: Duration = 5.0,
        level: ReadLevel = "linearizable",
        retry: Retry | None = None,
        history: History | None = None,
        *,
        session: bool = False,
        idempotent: bool = True,
        process: int = 0,
        clock: Callable[[], float] = time.monotonic,
        rng: random.Random | None = None,
        token: str | None = None,
        ca: Trust = None,
        spread_reads: bool = False,
        name: str | None = None,
        on_call: OnCall | None = None,
    ) -> None:
        own_session = Session(
            nodes,
            timeout_s=timeout,
            level=level,
            retry=retry,
            read_your_writes=session,
            idempotent=idempotent,
            history=history,
            process=process,
            clock=clock,
            rng=rng or random.SystemRandom(),
            token=token,
            ca=ca,
            spreads_reads=spread_reads,
            name=name,
            on_call=on_call,
        )
        state = self._new_state(own_session)
        self._clock = clock
        self._process_states = forks.PerProcess(state, type(state).for_child)

    @property
    def _session(self) -> Session:
        return self._process_states.get().session

    def _own_lock(self) -> threading.RLock:
        """Return this process's lock of the session."""
        return self._process_states.get().lock

    @property
    def _renewals(self) -> Renewals:
        state = self._process_states.get()
        with state.lock:
            if state.renewals is None:
                state.renewals = new_renewals(self._open_runner)
            return state.renewals

    def _open_runner(self) -> Runner:
        raise NotImplementedError

    def _health(self, subject: Subject) -> Health:
        states = self._process_states
        return Health(lambda: states.get().outages, subject)

    def _watching(
        self, prefix: str, token: str | None, key: str | None, timeout_s: float, mirror: MirrorTerms | None
    ) -> Watching:
        health = self._health(Subject.WATCH) if mirror is None else mirror.health
        with self._own_lock():
            return self._session.watching(prefix, token, key, timeout_s, mirror=mirror, health=health)

    def _key_owner(self) -> Owner:
        session = self._session
        return Owner(session.timeout_s, session.access, self._health, lambda: self._renewals)

    @classmethod
    def from_env(cls, **settings: Unpack[Settings]) -> Self:
        """Make a client from the variables that ``dkv`` reads: ``DKV_NODES``, ``DKV_TOKEN_FILE`` and ``DKV_TLS_CA``.

        A variable that is empty counts as unset, and ``DKV_NODES`` defaults to 127.0.0.1:30001. ``settings`` are the
        client's arguments, and override the variables. Unlike the command ``dkv``, this does not look for a testbed
        cluster in a run directory. Raises ``BadArgument``.

        The client reads the token's file again whenever a node refuses the token.
        """
        if "nodes" not in settings:
            settings["nodes"] = nodes = os.environ.get("DKV_NODES") or DEFAULT_NODES
            try:
                parse_addresses(nodes)
            except ValueError as error:
                raise BadArgument(f"The environment variable DKV_NODES is wrong: {error}.") from None
        if "token" not in settings and (path := os.environ.get("DKV_TOKEN_FILE")):
            try:
                settings["token"] = read_token(path)
            except (OSError, ValueError) as error:
                raise BadArgument(
                    f"DKV_TOKEN_FILE names {path}, from which no token can be read: {explain(error)}"
                ) from None
        settings.setdefault("ca", os.environ.get("DKV_TLS_CA") or None)
        make: Callable[..., Self] = cls
        return make(**settings)

    def _unbound(self) -> Self:
        """Make a client with the same addresses and access, which belongs to no cluster yet."""
        session = self._session
        client: Self = _base_of(type(self))(
            session.nodes.given, session.timeout_s, clock=self._clock, ca=session.tls, name=session.name
        )
        client._session.share_access(session)
        return client

    def _for_thread(self) -> Self:
        """Return a client for a thread for which the caller is going to wait.

        That is this one, unless the caller is a signal handler that has interrupted a holder of this one's lock.
        """
        if not self._own_lock()._is_owned():  # type: ignore[attr-defined]
            return self
        client = self._unbound()
        client._session.adopt_cluster(self._session)
        return client

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle the client as its settings, including its access token, plus any attributes that the program has set
        on it.

        The random generator ``rng`` is left out. Otherwise the original and the copy would generate the same
        idempotency ids.
        """
        return _remake, (type(self), self._session.settings(), forks.current().pid), self._added(self.__getstate__())

    def _added(self, state: Any) -> Any:
        """Filter the client's pickle ``state``, keeping only the attributes that the user's program has added to the
        client.

        ``state`` comes from ``__getstate__``. It is a pair if the class has ``__slots__``.
        """
        if type(state) is tuple and state:
            return (self._added(state[0]), *state[1:])
        if type(state) is not dict:
            return state
        usual = vars(_base_of(type(self))(DEFAULT_NODES)).keys()
        return {name: value for name, value in state.copy().items() if name not in usual}

    def __copy__(self) -> Self:
        """Return a shallow copy, which shares the session. ``copy`` would otherwise use ``__reduce__``."""
        twin = object.__new__(type(self))
        state = object.__getstate__(self)
        for name, value in (state[1] if isinstance(state, tuple) else {}).items():  # A subclass's slots.
            setattr(twin, name, value)
        vars(twin).update(vars(self))
        return twin


def _base_of(kind: type[Configured[Any]]) -> Any:
    """Return ``Client`` or ``AsyncClient``, whichever ``kind`` is or inherits from."""
    return next(each for each in kind.__mro__ if Configured in each.__bases__)


def _remake(kind: type[Configured[Any]], settings: dict[str, Any], pid: int) -> Configured[Any]:
    """Make a client from a pickle. As usual, a subclass's ``__init__`` is not called: it may take other arguments."""
    if pid != (own_pid := forks.current().pid):
        settings["process"] = process_in(own_pid, settings["process"])
    client = object.__new__(kind)
    _base_of(kind).__init__(client, **settings)
    return client

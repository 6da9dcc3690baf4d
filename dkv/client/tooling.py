"""What the command ``dkv`` needs of a ``Client`` beyond its public methods. It is no part of the manual's API."""

from collections.abc import Callable
from typing import Any

from msgspec.structs import replace

from dkv.client.locking.locks import drive
from dkv.client.outages import Subject
from dkv.client.requests.calls import Call, Steps
from dkv.client.requests.scans import Page, Paging, Scan
from dkv.client.requests.steps import Done
from dkv.client.session import Session
from dkv.client.sync import Client
from dkv.client.transport.pool_sync import Pool
from dkv.client.watches.watching import MirrorTerms
from dkv.protocol.positions import entries_until


def session_of(client: Client) -> Session:
    return client._session


def pool_of(client: Client) -> Pool:
    return client._pool


def is_sharded(client: Client) -> bool:
    """Whether a reply has shown that the cluster is sharded."""
    return client._session.nodes.routes.is_sharded


def run_call[T](client: Client, call: Call[T], node: str | None = None, timeout_s: float | None = None) -> T:
    """Run a call at ``node`` or else at any, within ``timeout_s`` or else the client's timeout."""
    return client._run(call, node, timeout_s)


def run_calls[T](client: Client, steps: Steps[T]) -> T:
    return drive(steps, client._ask)


def scan_with[T](client: Client, paging: Paging[T], fetch: Callable[[Paging[Any]], Done[Page]]) -> Scan[T]:
    """Return a scan whose pages come from ``fetch``."""
    return client._scan(paging, fetch)


def fetch_page(client: Client, paging: Paging[Any]) -> Done[Page]:
    return client._page(paging)


def fetch_slow_page(client: Client, paging: Paging[Any], timeout_s: float, backoff_s_max: float) -> Done[Page]:
    """Fetch a page with a long timeout, of which retries may take only ``backoff_s_max``."""
    call = replace(client._session.page(paging), backoff_s_max=backoff_s_max)
    return client._drive(client._process_states.get(), call, paging.node, timeout_s)


def note_unreachable(client: Client, node: str) -> None:
    """Make the client send its calls for the leader ``node`` through a follower."""
    with client._own_lock():
        client._session.nodes.note_unreachable(node, client._clock())


def has_events(client: Client, prefix: str, token: str, goal: str, timeout_s: float) -> bool:
    """Whether a watch of ``prefix`` meets an event on its way from ``token`` to ``goal``. Raises ``DkvError``."""
    terms = MirrorTerms(client._health(Subject.WATCH), cluster="", goal=goal)
    with client._watch(prefix, token, timeout_s=timeout_s, mirror=terms) as watch:
        while entries_until(token, goal):
            changes = watch._next_changes()
            if changes.events:
                return True
            token = changes.token
    return False

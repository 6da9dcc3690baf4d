"""Lets ``dkv leave`` and ``dkv remove`` wait for as long as the node's replicas keep moving to other nodes.

A request has a fixed timeout, and the moves can take longer. So after a timeout, the command sends the request again if
the moves have made progress meanwhile.
"""

import sys
import time
from collections.abc import Callable
from concurrent.futures import Future, wait
from contextlib import suppress
from dataclasses import replace
from typing import Any, Final

import click
import msgspec

from dkv.cli.commands import Options, rows_of, visible
from dkv.cli.views import ask_statuses
from dkv.client.requests.calls import CHANGE_TIMEOUT_S
from dkv.client.sync import Client
from dkv.errors import DkvError, MembershipRefused, Outcome
from dkv.protocol.backlogs import Backlog, ProgressDeadline
from dkv.runtime.daemon_thread import in_thread

POLL_S: Final = 1.0
"""How often the nodes are asked for the progress. It is also the pause before a retry."""

TIMEOUT_HELP: Final = (
    "The timeout of the whole command, such as 10m. Without it, the command waits while the node's data is being "
    f"copied, and gives up after {CHANGE_TIMEOUT_S:g}s without progress."
)


class Removal:
    """Waits for the removal of the node ``name``. A ``--timeout`` limits the whole wait."""

    def __init__(self, options: Options, name: str) -> None:
        self._options = options
        self._name = name
        self._deadline = ProgressDeadline(options.change_timeout, time.monotonic(), is_fixed=bool(options.timeout))
        self._addresses = options.nodes
        """The addresses that were given, and those of the other members once they are known."""

    def run(self, request: Callable[[float], Any], success: Any) -> Any:
        """Call ``request(timeout_s)`` until it succeeds, and return its reply. Raises ``DkvError``.

        An attempt may time out and still remove the node. There is then no reply, so the argument ``success`` is
        returned in its place.
        """
        timeout_s = self._deadline.timeout_s
        began_at = time.monotonic()
        while True:
            try:
                return self._attempt(request, timeout_s)
            except DkvError as error:
                has_progress = self._deadline.progress_at > began_at
                if has_progress and self._is_removed():
                    return success
                has_time = self._deadline.ends_at - time.monotonic() >= 2 * POLL_S
                if not (has_progress and has_time and self._prepare_retry(error)):
                    self._explain(error)
                    raise
            time.sleep(POLL_S)
            timeout_s = max(self._deadline.ends_at - time.monotonic(), POLL_S)

    def _prepare_retry(self, error: DkvError) -> bool:
        """Return whether a retry can succeed. If the node to remove has become the leader, transfer its leadership
        first.
        """
        if not isinstance(error, MembershipRefused):
            return error.outcome is Outcome.UNKNOWN or error.retryable
        with suppress(DkvError), self._client() as client:
            if client.leader()["id"] == self._name:
                client.transfer()
                return True
        return False

    def _client(self) -> Client:
        return replace(self._options, nodes=self._addresses, timeout=None).client()

    def _attempt(self, request: Callable[[float], Any], timeout_s: float) -> Any:
        reply = in_thread(lambda: request(timeout_s))
        poll: Future[list[Backlog]] | None = None
        try:
            while wait([reply], POLL_S / 2).not_done:
                if poll is None:
                    poll = in_thread(self._backlogs)  # A silent node must not delay the reply.
                elif poll.done():
                    self._deadline.observe(poll.result(), time.monotonic())
                    _show(self._deadline.progress)
                    poll = None
        finally:
            _show("")
        return reply.result()

    def _explain(self, error: DkvError) -> None:
        if self._deadline.progress and error.outcome is Outcome.UNKNOWN:
            error.message += f" The copying had reached {self._deadline.progress}."

    def _backlogs(self) -> list[Backlog]:
        if self._addresses == self._options.nodes:
            members = [member["rest"] for member in self._members() if member.get("rest")]
            self._addresses = list(dict.fromkeys([*self._options.nodes, *members]))
        statuses = ask_statuses(self._options, self._addresses).values()
        by_name = {status["id"]: status.get("backlogs", []) for status in statuses if status}
        return [msgspec.convert(backlog, Backlog) for backlogs in by_name.values() for backlog in backlogs]

    def _is_removed(self) -> bool:
        names = [member["id"] for member in self._members()]
        return bool(names) and self._name not in names

    def _members(self) -> list[Any]:
        """Return the members as any node sees them, or none if no node answers."""
        try:
            with self._client() as client:
                return list(rows_of(client.nodes()))
        except DkvError:
            return []


def _show(progress: str) -> None:
    """Replace the line of progress on standard error, if that is a terminal."""
    if sys.stderr is not None and sys.stderr.isatty():
        click.echo(f"\r\x1b[K{visible(progress)}", err=True, nl=False)

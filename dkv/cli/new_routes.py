"""Asks for the routes that nodes before 0.20 lack, at whichever of ``--nodes`` has them and answers."""

from collections.abc import Mapping
from typing import Final, Self

from dkv.cli.commands import Options
from dkv.cli.views import ask_statuses, rank
from dkv.client import tooling
from dkv.client.kernel.retry import Retry
from dkv.client.requests.calls import Call
from dkv.client.requests.protocol import Request, parser
from dkv.client.requests.scans import query_text
from dkv.errors import DkvError, RouteNotFound

ATTEMPTS_MAX: Final = 3
"""How often one node is asked before the next. That outlasts a short queue, and soon gives up on a dead node."""


class NewRoutes:
    """A context manager with a client that stays with one node for as long as that answers."""

    def __init__(self, options: Options) -> None:
        self._nodes = list(options.nodes)
        if len(self._nodes) > 1:
            statuses = ask_statuses(options, self._nodes)
            self._nodes.sort(key=lambda node: rank(statuses[node]), reverse=True)
        self._client = options.client(retry=Retry(max_attempts=ATTEMPTS_MAX))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._client.close()

    def get[T](self, path: str, query: Mapping[str, str | int], reply: type[T], timeout_s: float | None = None) -> T:
        """Return the first node's reply. If none has one, raise the first error that is not about a node's age."""
        call = Call(Request("GET", f"{path}?{query_text(**query)}"), parser(reply))
        errors: list[DkvError] = []
        for _ in range(len(self._nodes)):
            try:
                return tooling.run_call(self._client, call, self._nodes[0], timeout_s)
            except RouteNotFound:
                pass
            except DkvError as error:
                if not error.retryable:
                    raise
                errors.append(error)
            self._nodes.append(self._nodes.pop(0))
        if errors:
            raise errors[0]
        raise RouteNotFound(
            f"This command needs dkv 0.20, and {', '.join(self._nodes)} cannot serve it. Give the address of a newer "
            "node in --nodes, or upgrade."
        )

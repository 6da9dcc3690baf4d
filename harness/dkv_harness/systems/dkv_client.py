"""dkv's own client as a client of the testbed: versions come out, and errors in the testbed's words."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import TypeVar

from mypy_extensions import mypyc_attr

from dkv.client import AsyncClient, CasMismatch, DkvError, Event, Outcome
from dkv_harness.cluster.exchange import ANONYMOUS, Credentials
from dkv_harness.system import Mismatch, NotApplied, Unknown, Version

T = TypeVar("T")


@mypyc_attr(allow_interpreted_subclasses=True)  # Transactions and locks have clients of their own.
class DkvClient:
    """See ``system.Client``: an operation is one series of attempts under one id, as any user's."""

    def __init__(
        self,
        addresses: Sequence[str],
        timeout_s: float,
        name_of: Callable[[str], str],
        credentials: Credentials = ANONYMOUS,
    ) -> None:
        self.node: str | None = None
        self._name_of = name_of
        self._client = AsyncClient(
            addresses, timeout=timeout_s, history=self._hear, token=credentials.token, ca=credentials.ca
        )

    async def read(self, key: str) -> Version:
        row = await self._do(self._client.get_row(key))
        return Version(None, 0) if row is None else Version(row.value, row.revision)

    async def write(self, key: str, value: str) -> Version:
        return Version(value, await self._do(self._client.set(key, value)))

    async def cas(self, key: str, expected: Version, value: str) -> Version:
        return Version(value, await self._do(self._client.set(key, value, cas=expected.token)))

    async def delete(self, key: str) -> bool | None:
        return await self._do(self._client.delete(key))

    async def close(self) -> None:
        await self._client.close()

    async def _do(self, operation: Awaitable[T]) -> T:
        try:
            return await operation
        except DkvError as error:
            raise as_outcome(error, self.node) from error

    def _hear(self, event: Event) -> None:
        """The client's history tells who answered; an invocation nobody has answered yet."""
        self.node = None if event.node is None else self._name_of(event.node)


MakeClient = Callable[[Sequence[str], float, Callable[[str], str], Credentials], DkvClient]
"""Takes what ``DkvClient`` takes."""


def as_outcome(error: DkvError, node: str | None) -> NotApplied | Unknown:
    """The client's error in the testbed's words. An unknown outcome is called by what brought it about."""
    cause = error.__cause__
    code = cause.code if isinstance(cause, DkvError) else error.code
    if error.outcome is Outcome.UNKNOWN:
        return Unknown(code, node)
    return Mismatch(code, node) if isinstance(error, CasMismatch) else NotApplied(code, node)

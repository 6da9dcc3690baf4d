"""The builder of transactions: compare, then, otherwise. Pure.

A transaction is immutable. Each step returns a new one, so that a partly built transaction can be reused.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import Any

from dkv.client.requests.arguments import Duration
from dkv.client.requests.protocol import Answer
from dkv.errors import BadArgument

Command = Mapping[str, Any]


def Set(key: str, value: str | bytes, *, ttl: Duration | None = None, keep_ttl: bool = False) -> dict[str, Any]:
    """Return a command for a transaction or batch that sets a key. The arguments are those of a client's ``set``."""
    return {"cmd": "set", "key": key, "val": value} | _given(ttl=ttl, keep_ttl=keep_ttl or None)


def Incr(
    key: str, by: int = 1, *, ttl: Duration | None = None, min: int | None = None, max: int | None = None
) -> dict[str, Any]:
    """Return a command for a batch that adds to a counter. The arguments are those of a client's ``incr``."""
    return {"cmd": "incr", "key": key, "by": by} | _given(ttl=ttl, min=min, max=max)


def _given(**fields: object) -> dict[str, Any]:
    return {name: field for name, field in fields.items() if field is not None}


def Get(key: str) -> dict[str, Any]:
    """Return a command for a transaction or batch that reads a key."""
    return {"cmd": "get", "key": key}


def Delete(key: str) -> dict[str, Any]:
    """Return a command for a transaction or batch that deletes a key."""
    return {"cmd": "delete", "key": key}


@dataclass(frozen=True, slots=True)
class TxnResult:
    """The result of a transaction, which is true if it ``succeeded``.

    It succeeded if all comparisons held, so that ``then`` ran and not ``otherwise``. ``answers`` are those of the
    branch that ran, in order.
    """

    succeeded: bool
    answers: list[Answer]

    def __bool__(self) -> bool:
        return self.succeeded


@dataclass(frozen=True, slots=True)
class Txn[R]:
    """An atomic transaction. A client's ``txn()`` begins one, and ``commit()`` sends it.

    >>> done = (  # doctest: +SKIP
    ...     client.txn()
    ...     .compare("seat/12a", exists=False)
    ...     .then(Set("seat/12a", "alice"), Set("alice", "12a"))
    ...     .otherwise(Get("seat/12a"))
    ...     .commit()
    ... )
    """

    send: Callable[[Txn[R]], R]
    compares: tuple[Command, ...] = ()
    on_success: tuple[Command, ...] = ()
    on_failure: tuple[Command, ...] | None = None

    def compare(
        self,
        key: str,
        op: str = "=",
        *,
        value: str | bytes | None = None,
        revision: int | None = None,
        created: int | None = None,
        exists: bool | None = None,
    ) -> Txn[R]:
        """Add a condition that compares the key's value, revision, ``created`` or existence with the given argument.

        ``op`` is one of ``= != < >``. The key's current state is the left operand. An absent key has revision 0.
        """
        given = {"val": value, "revision": revision, "created": created, "exists": exists}
        named = {name: each for name, each in given.items() if each is not None}
        if len(named) != 1:
            raise BadArgument(
                "compare() takes exactly one of value, revision, created and exists; call it once for each condition."
            )
        return replace(self, compares=(*self.compares, {"key": key, "op": op, **named}))

    def then(self, *commands: Command) -> Txn[R]:
        """Add commands (``Set``, ``Get``, ``Delete``) to run if all conditions hold."""
        return replace(self, on_success=(*self.on_success, *commands))

    def otherwise(self, *commands: Command) -> Txn[R]:
        """Add commands to run if a condition fails. Without ``otherwise``, ``commit`` then raises ``TxnFailed``."""
        return replace(self, on_failure=(*(self.on_failure or ()), *commands))

    def commit(self) -> R:
        """Send the transaction, and return its ``TxnResult``. With an ``AsyncClient``, await the result."""
        return self.send(self)

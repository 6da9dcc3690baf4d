"""Names the command of an HTTP request, such as ``get`` or ``scan``. Pure.

The nodes' metrics and the clients' reports use the same names, whichever route has carried the command.
"""

from typing import Final

READ: Final = "read"
WRITE: Final = "write"
ADMIN: Final = "admin"
"""The kind of the commands that read the whole store. Their long times would distort those of reads."""


class CommandName:
    """A command's ``name``, and its ``kind``: whether it reads or writes. Each has one instance, in this module."""

    __slots__ = ("kind", "name")

    def __init__(self, name: str, kind: str) -> None:
        self.name = name
        self.kind = kind


GET: Final = CommandName("get", READ)
SET: Final = CommandName("set", WRITE)
DELETE: Final = CommandName("delete", WRITE)
RENEW: Final = CommandName("renew", WRITE)
INCR: Final = CommandName("incr", WRITE)
READING_BATCH: Final = CommandName("batch", READ)
WRITING_BATCH: Final = CommandName("batch", WRITE)
READING_TXN: Final = CommandName("txn", READ)
WRITING_TXN: Final = CommandName("txn", WRITE)

UNKNOWN: Final = CommandName("unknown", "unknown")
"""A ``POST /`` that was refused before its body was understood."""

NO_COMMAND: Final = CommandName("", "")
"""A request that does not use the store, such as a probe."""

_LOCK: Final = CommandName("lock", WRITE)
_RENEW_LOCK: Final = CommandName("renew_lock", WRITE)
_LOCKS: Final = CommandName("locks", READ)

_BY_ROUTE: Final = {
    ("POST", "/"): UNKNOWN,
    ("GET", "/v1/kv/"): GET,
    ("PUT", "/v1/kv/"): SET,
    ("PATCH", "/v1/kv/"): RENEW,
    ("DELETE", "/v1/kv/"): DELETE,
    ("POST", "/v1/txn"): WRITING_TXN,
    ("GET", "/v1/kv"): CommandName("scan", READ),
    ("DELETE", "/v1/kv"): CommandName("delete_prefix", WRITE),
    ("GET", "/v1/count"): CommandName("count", READ),
    ("GET", "/v1/du"): CommandName("du", READ),
    ("GET", "/v1/history"): CommandName("history", READ),
    ("GET", "/v1/wait/"): CommandName("wait", READ),
    ("GET", "/v1/watch"): CommandName("watch", READ),
    ("GET", "/v1/locks"): _LOCKS,
    ("GET", "/v1/locks/"): _LOCKS,
    ("PUT", "/v1/locks/"): _LOCK,
    ("POST", "/v1/locks"): _RENEW_LOCK,
    ("DELETE", "/v1/locks/"): CommandName("release_lock", WRITE),
    ("POST", "/v1/unlock/"): CommandName("unlock", WRITE),
    ("GET", "/v1/backup"): CommandName("backup", ADMIN),
    ("GET", "/hashkv"): CommandName("hashkv", ADMIN),
}
"""The commands by method and path. A path that ends in a slash stands for the paths that go on with a name."""


def command_of(method: str, target: str) -> CommandName:
    """Name a request by its method and target alone. Only the body tells more of ``POST /`` and ``POST /v1/txn``."""
    path, _, query = target.partition("?")
    name_at = path.find("/", len("/v1/")) + 1
    route = path[:name_at] if name_at else path
    command = _BY_ROUTE.get(("GET" if method == "HEAD" else method, route), NO_COMMAND)
    return _RENEW_LOCK if command is _LOCK and "&token=" in f"&{query}" else command

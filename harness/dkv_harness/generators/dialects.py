"""A *dialect* builds the HTTP request for an operation, such as a set, in the API of one system under test. No I/O.

The module ``traffic`` and the benchmark's adapters for the systems under test use the dialects. All requests are meant
for keep-alive connections. Invariant: any encoding that would cost the load generator time (base64, JSON) is done here,
before the load begins.
"""

import base64
import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

LINEARIZABLE = "linearizable"
NONE = "none"
"""The two read consistency levels.

A LINEARIZABLE read returns the latest value. A read at the level NONE returns the queried node's local value, which may
be stale.
"""

Pairs = Sequence[tuple[str, str]]


@dataclass(frozen=True, slots=True)
class Request:
    """One prepared request. ``operations`` is how many operations it counts as, such as 100 for a batch of 100."""

    path: str
    body: bytes
    operations: int = 1
    method: str = "POST"
    token: str = ""

    def encoded(self, host: str) -> bytes:
        """Return the request as HTTP/1.1 bytes, for a keep-alive connection."""
        head = f"{self.method} {self.path} HTTP/1.1\r\nHost: {host}\r\nContent-Type: application/json\r\n"
        if self.token:
            head += f"Authorization: Bearer {self.token}\r\n"
        return f"{head}Content-Length: {len(self.body)}\r\n\r\n".encode() + self.body


class Dialect(Protocol):
    """Builds one system's requests. With ``anywhere``, a request must also work at a node that does not lead."""

    def set(self, key: str, value: str, *, anywhere: bool = False) -> Request: ...

    def get(self, key: str, level: str) -> Request: ...

    def batch(self, pairs: Pairs, *, anywhere: bool = False) -> Request:
        """Build one request that sets all pairs."""
        ...


class FullDialect(Dialect, Protocol):
    """The dialect of a system that also has scans, transactions and watches."""

    def scan(self, after: str, limit: int) -> Request:
        """Build a linearizable read of up to ``limit`` keys after ``after``, with their values."""
        ...

    def txn(self, pairs: Pairs, *, anywhere: bool = False) -> Request:
        """Build a transaction that sets all pairs if the first key exists."""
        ...

    def watch(self, prefix: str) -> Request:
        """Build a watch of all future changes under ``prefix``. The reply is a stream of lines."""
        ...

    def pattern(self, value: str) -> bytes:
        """Return the byte string to search for in a watch's response, to detect that a key was set to ``value``."""
        ...


class DkvDialect:
    """dkv's HTTP API, where commands go to ``POST /``. A follower redirects writes unless asked to forward them."""

    def set(self, key: str, value: str, *, anywhere: bool = False) -> Request:
        return Request(_dkv_path(anywhere), _json(_dkv_set(key, value)))

    def get(self, key: str, level: str) -> Request:
        command = {"cmd": "get", "key": key}
        return Request("/", _json(command if level == LINEARIZABLE else {**command, "level": level}))

    def batch(self, pairs: Pairs, *, anywhere: bool = False) -> Request:
        return Request(_dkv_path(anywhere), _json([_dkv_set(*pair) for pair in pairs]), len(pairs))

    def scan(self, after: str, limit: int) -> Request:
        return Request(f"/v1/kv?after={after}&limit={limit}", b"", method="GET")

    def txn(self, pairs: Pairs, *, anywhere: bool = False) -> Request:
        compare = {"key": pairs[0][0], "exists": True}
        document = {"compare": [compare], "then": [_dkv_set(*pair) for pair in pairs]}
        return Request("/v1/txn?forward=1" if anywhere else "/v1/txn", _json(document))

    def watch(self, prefix: str) -> Request:
        return Request(f"/v1/watch?prefix={prefix}", b"", method="GET")

    def pattern(self, value: str) -> bytes:
        return value.encode()


class EtcdDialect:
    """etcd's JSON gateway. Keys and values are base64, a batch is a transaction, and stale reads are "serializable"."""

    def set(self, key: str, value: str, *, anywhere: bool = False) -> Request:
        return Request("/v3/kv/put", _json(_etcd_put(key, value)))

    def get(self, key: str, level: str) -> Request:
        range_of: dict[str, Any] = {"key": _base64(key)}
        return Request("/v3/kv/range", _json(range_of if level == LINEARIZABLE else {**range_of, "serializable": True}))

    def batch(self, pairs: Pairs, *, anywhere: bool = False) -> Request:
        puts = [{"requestPut": _etcd_put(*pair)} for pair in pairs]
        return Request("/v3/kv/txn", _json({"success": puts}), len(pairs))

    def scan(self, after: str, limit: int) -> Request:
        # Start just after this key. A range end of one zero byte means "to the end of the key space".
        everything = {"key": _base64(f"{after}\0"), "range_end": _base64("\0"), "limit": limit}
        return Request("/v3/kv/range", _json(everything))

    def txn(self, pairs: Pairs, *, anywhere: bool = False) -> Request:
        compare = {"key": _base64(pairs[0][0]), "target": "VERSION", "result": "GREATER", "version": 0}
        puts = [{"requestPut": _etcd_put(*pair)} for pair in pairs]
        return Request("/v3/kv/txn", _json({"compare": [compare], "success": puts}))

    def watch(self, prefix: str) -> Request:
        # The end of a prefix is the prefix with its last character raised by one.
        end = prefix[:-1] + chr(ord(prefix[-1]) + 1)
        return Request("/v3/watch", _json({"create_request": {"key": _base64(prefix), "range_end": _base64(end)}}))

    def pattern(self, value: str) -> bytes:
        return _base64(value).encode()


class ExampleDialect:
    """The API of ``pysyncobj_node``, PySyncObj's example store: dkv's set and get commands, without batches."""

    def set(self, key: str, value: str, *, anywhere: bool = False) -> Request:
        return Request("/", _json(_dkv_set(key, value)))

    def get(self, key: str, level: str) -> Request:
        return Request("/", _json({"cmd": "get", "key": key}))

    def batch(self, pairs: Pairs, *, anywhere: bool = False) -> Request:
        raise NotImplementedError("pysyncobj's example server does not support batches")


def _dkv_path(anywhere: bool) -> str:
    return "/?forward=1" if anywhere else "/"


def _dkv_set(key: str, value: str) -> dict[str, str]:
    return {"cmd": "set", "key": key, "val": value}


def _etcd_put(key: str, value: str) -> dict[str, str]:
    return {"key": _base64(key), "value": _base64(value)}


def _base64(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


def _json(document: Mapping[str, Any] | Sequence[Any]) -> bytes:
    return json.dumps(document, separators=(",", ":")).encode()

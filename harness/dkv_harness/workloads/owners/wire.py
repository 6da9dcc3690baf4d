"""Converts an owner's writes to HTTP requests, in any form that the manual allows, and parses replies into answers."""

import json
import math
import random
from base64 import b64decode, b64encode
from collections.abc import Mapping
from typing import Any, NamedTuple
from urllib.parse import quote, urlencode

from dkv.client.requests.protocol import Request
from dkv_harness.workloads.owners.drawing import BYTES
from dkv_harness.workloads.owners.model.operations import (
    Answer,
    Batch,
    Command,
    Comparison,
    DeletePrefix,
    Item,
    Result,
    Txn,
    Value,
    Write,
)

Json = dict[str, Any]

METHODS = {"set": "PUT", "renew": "PATCH", "delete": "DELETE"}
RESULTS = frozenset(
    {"", "KEY_NOT_FOUND", "CAS_MISMATCH", "PRECONDITION_FAILED", "NOT_AN_INTEGER", "OUT_OF_RANGE", "ANSWER_LOST"}
)
"""The result codes of a command that was executed.

Every retry gets the same code, so such an answer settles the command's outcome.
"""


class Response(NamedTuple):
    """A node's reply. If none arrived, ``status`` is 0, and ``body`` still has a ``code`` and an ``outcome``."""

    status: int
    body: Any
    headers: Mapping[str, str] = {}

    @property
    def code(self) -> str:
        """The error's code, or "" for a success."""
        return "" if self.status in (200, 304) else str(self.body["code"])

    @property
    def is_not_applied(self) -> bool:
        return bool(self.code) and self.body["outcome"] == "not_applied"


def request(method: str, path: str, body: Any = b"", headers: Mapping[str, str] | None = None, **query: Any) -> Request:
    """Make a request. A body that is not bytes is sent as JSON, and parameters that are None are left out."""
    target = quote(path)
    if parameters := _given(**query):
        target += "?" + urlencode(parameters, quote_via=quote)
    if not isinstance(body, bytes):
        body = json.dumps(body, ensure_ascii=False, separators=(",", ":")).encode()
    return Request(method, target, body, headers or {})


def with_headers(asked: Request, headers: Mapping[str, str]) -> Request:
    return Request(asked.method, asked.path, asked.body, {**asked.headers, **headers})


def request_for(rng: random.Random, write: Write) -> Request:
    match write:
        case Command() if write.cmd in METHODS and rng.random() < 0.6:
            return _on_key(rng, write)
        case Command():
            return request("POST", "/", command_json(write))
        case Batch():
            return request("POST", "/", [*map(command_json, write.commands)], atomic=None if write.is_atomic else False)
        case Txn():
            body = {"compare": [*map(_comparison_json, write.comparisons)], "then": [*map(command_json, write.then)]}
            if write.otherwise is not None:
                body["else"] = [*map(command_json, write.otherwise)]
            return request("POST", "/v1/txn", body)
        case DeletePrefix():
            return request("DELETE", "/v1/kv", prefix=write.prefix)


def command_json(command: Command) -> Json:
    fields = _given(cmd=command.cmd, key=command.key, by=command.by, min=command.min, max=command.max)
    if command.cmd == "get" and BYTES in command.key:
        fields["encoding"] = "base64"
    return fields | _options(command) | _value_json(command.value)


def answer_in(response: Response, write: Write) -> Answer | None:
    """Return the write's answer, or None if the response does not say that all of it was carried out."""
    body = response.body
    match write:
        case Command() if response.code in RESULTS:
            result = _result(body)
            if write.cmd == "renew" and response.code == "PRECONDITION_FAILED" and not result.found:
                result = Result(False)  # A missing key fails ``If-Match``, where ``cas`` gives 404.
            return Answer([result])
        case Batch():
            replies = body.get("replies") if response.code else body
            if replies and all(reply.get("code", "") in RESULTS for reply in replies):
                return Answer([*map(_result, replies)])
        case Txn() if response.code == "TXN_FAILED":
            return Answer(succeeded=False, failed=body["failed"])
        case Txn() if not response.code:
            return Answer([*map(_result, body["replies"])], body["succeeded"])
        case DeletePrefix() if not response.code:
            return Answer(deleted=body["deleted"])
    return None


def item_in(reply: Json, *, shows_ttl: bool) -> Item | None:
    """Parse a key's ``Item`` from the reply to a get or a wait, or from an entry of a page. Return None if it is
    absent.
    """
    if not reply.get("revision"):
        return None
    ttl_s = reply.get("ttl")
    if shows_ttl and ttl_s is None:
        ttl_s = math.inf
    return Item(reply["revision"], _value_in(reply), reply.get("created"), ttl_s)


def _on_key(rng: random.Random, command: Command) -> Request:
    options = _options(command)
    headers = {}
    if command.cas is not None and rng.random() < 0.5:
        del options["cas"]
        headers = {"If-Match": f'"{command.cas}"'} if command.cas else {"If-None-Match": "*"}
    body: Any = b""
    value = command.value
    if isinstance(value, bytes) and value.isascii():  # Sent raw, it would be stored as text.
        body = b64encode(value).decode()
        options["encoding"] = "base64"
    elif isinstance(value, str) and rng.random() < 0.5:
        body = {"val": value, **options}
        options = {}
    elif value is not None:
        body = value.encode() if isinstance(value, str) else value
        options["raw"] = 1
    return request(METHODS[command.cmd], f"/v1/kv/{command.key}", body, headers, **options)


def _options(command: Command) -> Json:
    return _given(cas=command.cas, ttl=command.ttl_s, keep_ttl=command.keep_ttl or None)


def _comparison_json(comparison: Comparison) -> Json:
    fields = {"key": comparison.key, "op": comparison.op}
    if isinstance(comparison.operand, int):
        return {**fields, comparison.target: comparison.operand}
    return fields | _value_json(comparison.operand)


def _value_json(value: Value | None) -> Json:
    if isinstance(value, bytes):
        return {"val": b64encode(value).decode(), "encoding": "base64"}
    return _given(val=value)


def _value_in(reply: Json) -> Value | None:
    text: str | None = reply.get("val")
    if text is None or "encoding" not in reply:
        return text
    data = b64decode(text)
    return data if reply["type"] == "bytes" else data.decode(errors="replace")


def _result(reply: Json) -> Result:
    code = reply.get("code")
    revision = reply.get("revision", 0)
    if code is None:
        return Result(reply["found"], revision, _value_in(reply), is_lost=reply.get("lost", False))
    if code == "KEY_NOT_FOUND":
        return Result(False)
    if code == "ANSWER_LOST":
        return Result(True, revision, is_lost=True)
    return Result(revision > 0, revision, error=code.replace("PRECONDITION_FAILED", "CAS_MISMATCH"))


def _given(**fields: Any) -> Json:
    return {name: value for name, value in fields.items() if value is not None}

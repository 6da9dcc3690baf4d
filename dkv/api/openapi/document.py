"""Builds ``/openapi.json``, the API's description in OpenAPI 3.1, from the routes themselves. Pure.

The paths and methods are those that the server serves. ``dkv.api.openapi.operations`` has an entry with the parameters
and replies of each. A route without an entry is still listed, but fails a test. msgspec derives the schemas from the
types that the handlers read and write.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import groupby
from typing import Any, Final

import msgspec

from dkv import errors
from dkv.api.admission.limits import TIMEOUT_S_MAX, TIMEOUT_S_MIN
from dkv.api.parameters import FORWARD
from dkv.api.response import BYTES, JSON
from dkv.api.routing import Need, Resource
from dkv.errors import DkvError, LeaderHint, Outcome
from dkv.kv.commands import ID_LENGTH_MAX, REVISION_MAX
from dkv.kv.pages import PAGE_KEYS_MAX
from dkv.protocol.error_body import FIELDS
from dkv.protocol.levels import Level

VERSION: Final = "3.1.1"
_SCHEMAS: Final = "#/components/schemas/"

Json = dict[str, Any]


class _Refusal(msgspec.Struct):
    """The body of every status except 2xx and 304. ``outcome`` says whether the request may have taken effect."""

    error: str
    code: str
    outcome: Outcome
    retryable: bool
    request_id: str
    leader: LeaderHint | msgspec.UnsetType = msgspec.UNSET
    retry_after_s: float | msgspec.UnsetType = msgspec.UNSET


Refusal: Final = msgspec.defstruct(
    "Refusal",
    [(name, kind | msgspec.UnsetType, msgspec.UNSET) for name, kind in FIELDS.items()],
    bases=(_Refusal,),
    namespace={"__doc__": _Refusal.__doc__},
)


@dataclass(frozen=True, slots=True, kw_only=True)
class OperationDoc:
    """The documentation of one method of one route, for people and for generators of clients.

    - ``id``: the method's name in a generated client.
    - ``parameters`` and ``headers``: names from ``PARAMETERS`` and ``HEADERS`` below. Some parameters are ``required``.
    - ``body`` and ``answer``: the types of request and reply. Without ``answer``, the schema follows from the examples.
    - ``sent`` and ``answered``: examples of request and reply, by name.
    - ``sent_types``: the content types of the body besides JSON. ``answer_types``: all content types of the reply.
    - ``errors``: the possible errors, besides those that ``_errors_of`` adds.
    """

    id: str
    tag: str
    summary: str
    detail: str = ""
    parameters: frozenset[str] = frozenset()
    required: tuple[str, ...] = ()
    headers: tuple[str, ...] = ()
    body: Any = None
    sent: Mapping[str, Any] = field(default_factory=dict)
    sent_types: tuple[str, ...] = ()
    needs_body: bool = True
    answer: Any = None
    answered: Mapping[str, Any] = field(default_factory=dict)
    answer_types: tuple[str, ...] = (JSON,)
    may_be_unmodified: bool = False
    errors: Sequence[type[DkvError]] = ()


_REVISION: Final = {"type": "integer", "minimum": 0, "maximum": REVISION_MAX}
_FLAG: Final = {"type": "boolean", "default": False}

PARAMETERS: Final[Mapping[str, tuple[Json, str]]] = {
    "after": ({"type": "string"}, "The page begins after this key."),
    "cas": (_REVISION, "Take effect only if the key is at this revision; 0: only if it has no value."),
    "ping": ({"type": "boolean"}, "Without a body: do nothing, and answer with the usual headers."),
    "atomic": (
        {"type": "boolean", "default": True},
        "false: in a sharded cluster each group's commands of a batch may take effect independently.",
    ),
    "replies": (
        {"type": "boolean", "default": True},
        "false: the list of replies is empty, and the transaction may have as many commands as a batch.",
    ),
    "encoding": (
        {"type": "string", "enum": ["base64"]},
        "The value is sent or returned as base64, for bytes that are not text.",
    ),
    "delimiter": ({"type": "string", "examples": ["/"]}, "Keys that have it after the prefix are given as folders."),
    "group": ({"type": "integer", "minimum": 1, "default": 1}, "The Raft group whose keys are measured."),
    "history": (_FLAG, "Measure the versions of kept keys, in place of the keys."),
    "time": ({"type": "string", "examples": ["2s"]}, "How long to sample: 2 s unless given, from 0.1 s to a minute."),
    "keep": ({"type": "string", "examples": ["30d"]}, "How long the versions are kept."),
    "keep_ttl": (_FLAG, "Leave the key's time to live as it is. A missing key is made permanent."),
    "key": ({"type": "string"}, "Only this key."),
    "revision": (_REVISION, "Wait until the key is at another revision; a key without a value is at 0."),
    "timeout": ({"type": "string", "examples": ["30s"]}, "How long to wait: 30 s unless given, and an hour at most."),
    "until": (
        {"type": "string", "enum": ["exists", "gone", "changed"]},
        "What to wait for: exists unless given. changed goes with revision.",
    ),
    "figures": (_FLAG, "Ask all nodes for their key counts, load and lagging followers as well."),
    "forward": (
        {"type": "boolean"},
        "Whether a follower asks the leader itself, in place of a redirect. Without it the node decides.",
    ),
    "freshness": ({"type": "string", "examples": ["500ms"]}, "With level=none: how old the node's state may be."),
    "id": (
        {"type": "string", "maxLength": ID_LENGTH_MAX},
        "Identifies the lock's holder: text that no other client uses.",
    ),
    "label": ({"type": "string"}, "What others see of the lock's holder."),
    "from": ({"type": "string"}, "The token after which the watch begins."),
    "keys": (_FLAG, "Keys and revisions only, without values."),
    "last": (_FLAG, "No page is wanted after this one: the state of a snapshot is released."),
    "level": (
        {"type": "string", "enum": [level.value for level in Level], "default": Level.LINEARIZABLE.value},
        "How fresh the answer must be.",
    ),
    "limit": (
        {"type": "integer", "minimum": 1, "maximum": PAGE_KEYS_MAX, "default": PAGE_KEYS_MAX},
        "How many keys or changes a page has at most.",
    ),
    "meta": (_FLAG, "With the revision of the key's creation, and what is left of its time to live."),
    "now": (_FLAG, "Release the lock immediately, although its holder may still be running. Needs token."),
    "prefix": ({"type": "string"}, "Only keys with this prefix."),
    "raw": (_FLAG, "The body is the value itself, not JSON."),
    "since": (
        {"type": "string", "examples": ["10m"]},
        "Only changes from this time on: an age, or a time in ISO 8601 with its zone.",
    ),
    "snapshot": (_FLAG, "All pages together are one state."),
    "token": ({"type": "string"}, "For a page: the previous page's next. For a lock: the grant to renew or revoke."),
    "ttl": (
        {"type": "string", "examples": ["30s"]},
        "The time until the key expires or the lock is freed: 500ms, 2s, 1.5m, 1h.",
    ),
    "wait": ({"type": "string", "examples": ["10s"]}, "How long to wait for the lock, or for a leader."),
    "groups": (_FLAG, "Fail also while a broken link keeps this node from the leader of any group."),
    "slow": (_FLAG, "Fail also while this node is much slower than the others."),
    "verbose": (_FLAG, "Show the result of each check."),
}
"""For each query parameter, its schema and its description."""

_MARK: Final[Json] = {"type": "integer", "format": "int64", "minimum": 0}

HEADERS: Final[Mapping[str, tuple[Json, str]]] = {
    "Idempotency-Key": (
        {"type": "string", "maxLength": ID_LENGTH_MAX},
        "A write with this id takes effect once, however often it is sent.",
    ),
    "If-Match": ({"type": "string", "examples": ['"12"']}, "Only if the key is at this revision, in double quotes."),
    "If-None-Match": (
        {"type": "string", "examples": ["*"]},
        "Of a write: *, only if the key has no value. Of a read: the revision that is known, for a 304.",
    ),
    "Last-Event-ID": ({"type": "string"}, "The id of the last event received, from which a watch resumes."),
    "X-DKV-Mark": (
        _MARK,
        "The newest X-DKV-Mark of an answer when the call began, the same in all its attempts. An attempt whose id may "
        "have been forgotten since then is not applied, and ends as MARK_EXPIRED.",
    ),
    "X-DKV-Min-Index": (_REVISION, "Read a state that is at least this new."),
    "X-DKV-More": (
        {"type": "string", "examples": ["1"]},
        "Has no effect, since every watch marks the ends of batches.",
    ),
    "X-DKV-Ping": (
        {"type": "string", "examples": ["1"]},
        "With 1, a watch also gets frequent comments, which show that its node is alive and has a leader.",
    ),
    "X-DKV-Timeout": (
        {"type": "string", "examples": ["2s"]},
        f"How long the node may take: {TIMEOUT_S_MIN:g} to {TIMEOUT_S_MAX:g} seconds.",
    ),
    "X-Request-Id": ({"type": "string"}, "Comes back in the answer, and appears in the node's log."),
}
"""For each request header, its schema and its description."""

ANSWER_HEADERS: Final[Mapping[str, tuple[Json, str]]] = {
    "X-DKV-Node": ({"type": "string"}, "The node that answered."),
    "X-DKV-Cluster": ({"type": "string"}, "Its cluster. To stay with it, repeat it with X-DKV-Cluster-Strict: 1."),
    "X-DKV-Leader": ({"type": "string"}, "The leader's name, while this node hears from it."),
    "X-DKV-Term": ({"type": "integer"}, "Raft's term."),
    "X-DKV-Index": ({"type": "integer"}, "The index of the state that the answer is about."),
    "X-DKV-Mark": (_MARK, "The log's time. Send it with each attempt of a write that has an idempotency id."),
    "X-Request-Id": ({"type": "string"}, "The request's id."),
}

_ALL_HEADERS: Final[Mapping[str, tuple[Json, str]]] = {
    **ANSWER_HEADERS,
    "ETag": ({"type": "string"}, "The key's revision in quotes, for If-Match and If-None-Match, if it has a value."),
    "Location": ({"type": "string"}, "Where to send the same request."),
    "Retry-After": ({"type": "integer"}, "The seconds until another try."),
    "WWW-Authenticate": ({"type": "string"}, "Asks for a bearer token."),
}
_HEADERS_BY_STATUS: Final = {307: ["Location"], 401: ["WWW-Authenticate"], 429: ["Retry-After"], 503: ["Retry-After"]}

ABOUT: Final = (
    "Every node serves this API. Any node answers reads; the leader carries out writes, and another node answers them "
    "with a redirect to it, or asks it itself with `forward=true`. Every error has a `code`, and an `outcome` that "
    "tells whether the request may have taken effect."
)


def document(resources: Iterable[Resource], operations: Mapping[str, OperationDoc], version: str) -> Json:
    """Build the document. The keys of ``operations`` are method and path template, as in ``GET /v1/kv/{key}``."""
    served = {(each.template, method): each.need for each in resources for method in each.methods}
    known = {place: operations.get(f"{place[1]} {place[0]}") or _unknown(*place) for place in served}
    types = {id(kind): kind for each in known.values() for kind in (each.body, each.answer) if kind is not None}
    schemas, components = msgspec.json.schema_components([*types.values(), Refusal], ref_template=f"{_SCHEMAS}{{name}}")
    by_type = dict(zip(types, schemas, strict=False))
    paths: dict[str, Json] = {}
    for (template, method), operation in known.items():
        paths.setdefault(template, {})[method.lower()] = _operation(
            template, operation, served[template, method], by_type
        )
    return {
        "openapi": VERSION,
        "info": {"title": "dkv", "version": version, "summary": "A replicated key-value store", "description": ABOUT},
        "servers": [
            # The URL is relative to the document's own, so it also holds below a proxy's path, such as /dkv/.
            {"url": ".", "description": "The node that served this document"},
            # Some validators, such as openapi-core, match a request only against a URL that begins with a slash.
            {"url": "/", "description": "The same node, if no proxy adds a path"},
        ],
        "tags": [{"name": tag} for tag in dict.fromkeys(each.tag for each in (*operations.values(), *known.values()))],
        "paths": paths,
        "security": [{}, {"token": []}],
        "components": {
            "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}},
            "schemas": {name: _readable(schema) for name, schema in components.items()},
            "parameters": {name: _parameter(name, "header", *about) for name, about in HEADERS.items()},
            "headers": {name: {"description": text, "schema": kind} for name, (kind, text) in _ALL_HEADERS.items()},
        },
    }


def _unknown(template: str, method: str) -> OperationDoc:
    return OperationDoc(id=f"{method.lower()} {template}", tag="Other", summary=f"{method} {template}")


def _operation(template: str, about: OperationDoc, need: Need, schemas: Mapping[int, Json]) -> Json:
    name = template.partition("{")[2].rstrip("}")
    parameters = [_parameter(name, "path", {"type": "string"}, _PATHS.get(name, ""))] if name else []
    parameters += [
        _parameter(each, "query", *PARAMETERS[each], required=each in about.required)
        for each in sorted(about.parameters | ({FORWARD} if need not in (Need.NOTHING, Need.PROBE) else set()))
    ]
    parameters += [{"$ref": f"#/components/parameters/{each}"} for each in (*about.headers, "X-Request-Id")]
    shown: Json = {"operationId": about.id, "tags": [about.tag], "summary": about.summary}
    if about.detail:
        shown["description"] = about.detail
    shown["parameters"] = parameters
    if about.body is not None:
        content = {JSON: {"schema": schemas[id(about.body)], "examples": _examples(about.sent)}}
        content |= {kind: _raw(kind) for kind in about.sent_types}
        shown["requestBody"] = {"required": about.needs_body, "content": content}
    schema = _like(list(about.answered.values())) if about.answer is None else schemas[id(about.answer)]
    answer = {JSON: {"schema": schema, "examples": _examples(about.answered)}}
    answer |= {kind: _raw(kind) for kind in about.answer_types if kind != JSON}
    shown["responses"] = {
        "200": {
            "description": "Done.",
            "headers": _headers([*ANSWER_HEADERS, *(["ETag"] if "If-Match" in about.headers else [])]),
            "content": {kind: answer[kind] for kind in about.answer_types},
        },
        **({"304": _NOT_MODIFIED} if about.may_be_unmodified else {}),
        **_refusals(_errors_of(about, need)),
    }
    return shown


def _errors_of(about: OperationDoc, need: Need) -> set[type[DkvError]]:
    """Return a route's documented errors, and the errors that a request can get before its handler runs."""
    found = {*about.errors, errors.BadRequest, errors.Forbidden, errors.TooLarge, errors.Busy}
    found |= {errors.InternalError, errors.Unimplemented, errors.ShuttingDown}
    if need is not Need.NOTHING:  # A token that the node does not know yet takes a read.
        found |= {errors.Unauthorized, errors.TlsRequired, errors.WrongCluster}
        found |= {errors.NotReady, errors.NoLeader, errors.Timeout, errors.SlowRequest}
    return found


_NOT_MODIFIED: Final = {"description": "The key is as If-None-Match says, so its value is not sent."}

_PATHS: Final = {
    "token": "The name of the token.",
    "key": "The rest of the path. Slashes may be written as they are, or as %2F.",
    "lock": "The name of the lock. Slashes may be written as they are, or as %2F.",
    "name": "The name of a node, as GET /nodes tells it.",
}


def _headers(names: Iterable[str]) -> Json:
    return {name: {"$ref": f"#/components/headers/{name}"} for name in names}


def _raw(kind: str) -> Json:
    """Return the schema of content that is not JSON. Client generators use ``format`` to tell bytes from text."""
    return {"schema": {"type": "string", "format": "binary"} if kind == BYTES else {"type": "string"}}


def _parameter(name: str, place: str, schema: Json, description: str, *, required: bool = False) -> Json:
    parameter: Json = {"name": name, "in": place, "description": description, "schema": schema}
    return {**parameter, "required": True} if required or place == "path" else parameter


def _refusals(found: Iterable[type[DkvError]]) -> Json:
    """The error responses by status. Several codes may share a status."""
    by_status = groupby(sorted(found, key=lambda error: (error.status, error.code)), lambda error: error.status)
    content = {JSON: {"schema": {"$ref": f"{_SCHEMAS}Refusal"}}}
    return {
        str(status): {
            "description": " ".join(f"`{each.code}`: {_sentence(each)}" for each in kinds),
            "headers": _headers(_HEADERS_BY_STATUS.get(status, ())),
            "content": content,
        }
        for status, kinds in by_status
    }


def _sentence(kind: type[DkvError]) -> str:
    """Describe an error class in Markdown: the first paragraph of its docstring, and the extra fields that it
    may have.
    """
    fields = f" It may have {', '.join(f'`{name}`' for name in kind.fields)}." if kind.fields else ""
    return " ".join((kind.__doc__ or "").partition("\n\n")[0].split()).replace("``", "`") + fields


def _examples(values: Mapping[str, Any]) -> Json:
    return {name: {"value": value} for name, value in values.items()}


def _readable(schema: Json) -> Json:
    """Convert a schema's description, which comes from a docstring, to Markdown."""
    if "description" in schema:
        return {**schema, "description": " ".join(schema["description"].split()).replace("``", "`")}
    return schema


_TYPES: Final = {bool: "boolean", int: "integer", float: "number", str: "string", type(None): "null"}


def _like(examples: Sequence[Any]) -> Json:
    """Infer a schema from the first example, for replies that have no type."""
    if not examples:
        return {}
    value = examples[0]
    if isinstance(value, dict):
        return {"type": "object", "properties": {name: _field_like(each) for name, each in value.items()}}
    if isinstance(value, list):
        return {"type": "array", "items": _like(value)}
    return {} if value is None else {"type": _TYPES[type(value)]}


def _field_like(example: Any) -> Json:
    """Infer a field's schema from an example. An object may also be null, like ``leader`` during an election."""
    return {"anyOf": [_like([example]), {"type": "null"}]} if isinstance(example, dict) else _like([example])

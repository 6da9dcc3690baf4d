"""What ``/openapi.json`` says about each route. A new route needs an entry here."""

from collections.abc import Mapping
from typing import Final

import msgspec

from dkv.api.bodies import CommandBody, CountBody, DeleteBody, DeletedBody, DetailedReply, PageBody, PutBody, TxnBody
from dkv.api.openapi.document import OperationDoc
from dkv.api.plans import BY_KEY, COMMAND, WATCH
from dkv.api.response import BYTES, EVENTS, HTML, JSON, TEXT
from dkv.api.routes import history, locks, scans, shards, tokens, top, txn, waits
from dkv.api.routes.admin import TransferRequest
from dkv.directory import JoinAnswer, JoinRequest
from dkv.errors import (
    AnswerLost,
    CasMismatch,
    Compacted,
    HistoryElsewhere,
    IdReused,
    KeyNotFound,
    LeaderHint,
    LeadershipLost,
    Locked,
    LockLost,
    MarkExpired,
    MembershipRefused,
    Misdirected,
    NoSpace,
    NotAnInteger,
    NotLeader,
    OutOfRange,
    PreconditionFailed,
    RouteNotFound,
    SlotMoved,
    TxnFailed,
    UpgradePending,
    WaitTimeout,
)
from dkv.placement.orders import MoveOrder, SettingsOrder
from dkv.protocol import changes
from dkv.protocol.auth import Rights
from dkv.protocol.du import SizesPage
from dkv.protocol.top import TopSample
from dkv.slots import SLOTS


class TransactionReply(msgspec.Struct):
    """The reply to a transaction. ``succeeded`` says that all comparisons held, so the ``then`` commands ran."""

    succeeded: bool
    replies: list[DetailedReply]


READ: Final = (NotLeader, LeadershipLost, SlotMoved, Misdirected)
WRITE: Final = (*READ, IdReused, MarkExpired, NoSpace)
CHANGE: Final = (*READ, MembershipRefused, NoSpace)
"""The possible errors of a request that changes the cluster itself, such as a membership change."""

READS: Final = ("X-DKV-Min-Index", "X-DKV-Timeout")
WRITES: Final = ("Idempotency-Key", "X-DKV-Mark", "X-DKV-Timeout")
CONDITIONS: Final = ("If-Match", "If-None-Match")

_SET: Final = {"cmd": "set", "key": "greeting", "val": "hello"}
_GET: Final = {"cmd": "get", "key": "greeting"}
_DONE: Final = {"val": "hello", "revision": 10, "found": False}
_FOUND: Final = {"val": "hello", "revision": 10, "found": True}
_DELETED: Final = {"val": None, "revision": 11, "found": True}
_LEADER: Final = {"id": "n1", "rest": "127.0.0.1:30001"}
_SHARDS: Final = {
    "node": "n1",
    "version": 0,
    "settled": True,
    "balance": True,
    "replicas": 5,
    "can_lose": 0,
    "slots": [1] * SLOTS,
    "epochs": [0] * SLOTS,
    "groups": [{"id": 1, "leader": _LEADER, "replicas": ["n1"], "adding": [], "removing": [], "slots": SLOTS}],
    "move": None,
    "decisions": [],
}

KEYS: Final[Mapping[str, OperationDoc]] = {
    "POST /": OperationDoc(
        id="runCommand",
        tag="Keys",
        summary="Carry out one command, or an array of them",
        detail="The commands of an array go into one Raft entry and are applied in order, with nothing in between.",
        parameters=COMMAND.parameters,
        headers=("Idempotency-Key", "X-DKV-Mark", *READS),
        body=CommandBody | list[CommandBody],
        sent={
            "set": _SET,
            "get": _GET,
            "delete": {"cmd": "delete", "key": "greeting"},
            "incr": {"cmd": "incr", "key": "visits", "by": 1},
            "batch": [_SET, _GET],
        },
        answer=DetailedReply | list[DetailedReply],
        answered={
            "set": _DONE,
            "get": _FOUND,
            "delete": _DELETED,
            "incr": {**_DONE, "val": "1"},
            "batch": [_DONE, _FOUND],
        },
        errors=(*WRITE, KeyNotFound, CasMismatch, NotAnInteger, OutOfRange, AnswerLost, UpgradePending),
    ),
    "GET /v1/kv": OperationDoc(
        id="scanKeys",
        tag="Keys",
        summary="List keys in order, page by page",
        detail="Request each page with `next` as `token` until `next` is null.",
        parameters=scans.PARAMETERS,
        headers=READS,
        answer=PageBody,
        answered={
            "last page": {"items": [{"key": "greeting", "val": "hello", "revision": 10}], "next": None, "token": "w"}
        },
        errors=(*READ, Compacted, UpgradePending),
    ),
    "GET /v1/count": OperationDoc(
        id="countKeys",
        tag="Keys",
        summary="Count the keys that begin with a prefix",
        parameters=scans.COUNT_PARAMETERS,
        headers=READS,
        answer=CountBody,
        answered={"counted": {"count": 3}},
        errors=(*READ, UpgradePending),
    ),
    "GET /v1/wait/{key}": OperationDoc(
        id="waitForKey",
        tag="Keys",
        summary="Wait until a key exists, is gone, or differs from a revision",
        parameters=waits.PARAMETERS,
        headers=("X-DKV-Timeout",),
        answer=DetailedReply,
        answered={"exists": _FOUND, "gone": {"val": None, "revision": 0, "found": False}},
        errors=(*READ, WaitTimeout),
    ),
    "DELETE /v1/kv": OperationDoc(
        id="deletePrefix",
        tag="Keys",
        summary="Delete all keys that begin with a prefix",
        parameters=scans.DELETE_PARAMETERS,
        required=("prefix",),
        headers=WRITES,
        answer=DeletedBody,
        answered={"deleted": {"deleted": 3, "revision": 11}},
        errors=(*WRITE, UpgradePending),
    ),
    "GET /v1/kv/{key}": OperationDoc(
        id="getKey",
        tag="Keys",
        summary="Read a key",
        parameters=BY_KEY["GET"].parameters,
        headers=(*READS, *CONDITIONS),
        answer=DetailedReply,
        answered={"found": _FOUND},
        answer_types=(JSON, TEXT, BYTES),
        may_be_unmodified=True,
        errors=(*READ, KeyNotFound, PreconditionFailed),
    ),
    "PUT /v1/kv/{key}": OperationDoc(
        id="putKey",
        tag="Keys",
        summary="Set a key",
        detail="The body is an object, a JSON string, or with `raw` the value itself.",
        parameters=BY_KEY["PUT"].parameters,
        headers=(*WRITES, *CONDITIONS),
        body=PutBody | str,
        sent={"object": {"val": "hello"}, "for 30 s": {"val": "hello", "ttl": 30.0}, "string": "hello"},
        sent_types=(BYTES,),
        answer=DetailedReply,
        answered={"set": _DONE},
        errors=(*WRITE, CasMismatch, PreconditionFailed, UpgradePending),
    ),
    "PATCH /v1/kv/{key}": OperationDoc(
        id="renewKey",
        tag="Keys",
        summary="Give a key another time to live, and change nothing else",
        parameters=BY_KEY["PATCH"].parameters,
        required=("ttl",),
        headers=(*WRITES, *CONDITIONS),
        answer=DetailedReply,
        answered={"renewed": {"val": None, "revision": 10, "found": True}},
        errors=(*WRITE, KeyNotFound, CasMismatch, PreconditionFailed, UpgradePending),
    ),
    "DELETE /v1/kv/{key}": OperationDoc(
        id="deleteKey",
        tag="Keys",
        summary="Delete a key",
        detail="Deleting a key that is not there is no error.",
        parameters=BY_KEY["DELETE"].parameters,
        headers=(*WRITES, *CONDITIONS),
        body=DeleteBody,
        sent={"conditional": {"cas": 10}},
        needs_body=False,
        answer=DetailedReply,
        answered={"deleted": _DELETED},
        errors=(*WRITE, CasMismatch, PreconditionFailed),
    ),
    "POST /v1/txn": OperationDoc(
        id="runTransaction",
        tag="Keys",
        summary="Compare keys, then run one of two lists of commands, all or nothing",
        parameters=txn.PARAMETERS,
        headers=WRITES,
        body=TxnBody,
        sent={"create": {"compare": [{"key": "greeting", "revision": 0}], "then": [_SET], "else": [_GET]}},
        answer=TransactionReply,
        answered={"then": {"succeeded": True, "replies": [_DONE]}, "else": {"succeeded": False, "replies": [_FOUND]}},
        errors=(*WRITE, TxnFailed, AnswerLost, UpgradePending),
    ),
    "GET /v1/watch": OperationDoc(
        id="watchKeys",
        tag="Keys",
        summary="Every change of keys, as Server-Sent Events",
        detail=(
            "A stream that ends when the client hangs up. The `id` of each event is a token to resume from. "
            "All events of a batch or transaction but the last have `more`."
        ),
        parameters=WATCH.parameters,
        headers=("Last-Event-ID", "X-DKV-More", "X-DKV-Ping", "X-DKV-Timeout"),
        answer_types=(EVENTS,),
        errors=(*READ, Compacted, HistoryElsewhere),
    ),
}

_HELD: Final = {"name": "backup", "holder": {"label": "host 1", "token": 10, "ttl": 29.9}, "waiting": 0}

LOCKS: Final[Mapping[str, OperationDoc]] = {
    "GET /v1/locks": OperationDoc(
        id="listLocks",
        tag="Locks",
        summary="List the locks that are held, in the order of their names",
        parameters=locks.LIST_PARAMETERS,
        headers=READS,
        answer=locks.LocksReply,
        answered={"one": {"locks": [{**_HELD, "waiting": 1, "waiters": ["host 2"]}]}},
        errors=READ,
    ),
    "GET /v1/locks/{lock}": OperationDoc(
        id="getLock",
        tag="Locks",
        summary="Who holds a lock",
        parameters=locks.GET_PARAMETERS,
        headers=READS,
        answer=locks.LockReply,
        answered={"held": _HELD, "free": {"name": "backup", "holder": None, "waiting": 0}},
        errors=READ,
    ),
    "PUT /v1/locks/{lock}": OperationDoc(
        id="takeLock",
        tag="Locks",
        summary="Take a lock, wait for it, or renew it",
        detail="It is yours for `ttl` + `waited` seconds from when you sent the request. Hand `token` to whatever it "
        "guards, and let that refuse a lower one than it has seen.",
        parameters=locks.PUT_PARAMETERS,
        required=("id", "ttl"),
        headers=WRITES,
        answer=locks.HeldReply,
        answered={"yours": {"name": "backup", "token": 10, "ttl": 29.9, "waited": 0.01}},
        errors=(*WRITE, Locked, LockLost, UpgradePending),
    ),
    "POST /v1/locks": OperationDoc(
        id="renewLocks",
        tag="Locks",
        summary="Renew several locks",
        parameters=locks.RENEW_PARAMETERS,
        headers=WRITES,
        body=locks.RenewBody,
        sent={"one": {"renew": [{"name": "backup", "id": "4f1c", "ttl": 30, "token": 10}]}},
        answer=locks.RenewedReply,
        answered={
            "yours": {"renewed": [{"name": "backup", "token": 10, "ttl": 29.9, "waited": 0.01}]},
            "lost": {"renewed": [None]},
        },
        errors=(*WRITE, UpgradePending),
    ),
    "DELETE /v1/locks/{lock}": OperationDoc(
        id="releaseLock",
        tag="Locks",
        summary="Give a lock back, or the place in its queue",
        parameters=locks.DELETE_PARAMETERS,
        required=("id",),
        headers=WRITES,
        answer=locks.FreedReply,
        answered={"given back": {"name": "backup", "found": True}},
        errors=(*WRITE, UpgradePending),
    ),
    "POST /v1/unlock/{lock}": OperationDoc(
        id="revokeLock",
        tag="Locks",
        summary="Revoke a lock; for admins",
        detail="Renewals are refused from now on, and the lock is released when its TTL expires.",
        parameters=locks.UNLOCK_PARAMETERS,
        headers=WRITES,
        answer=locks.RevokedReply,
        answered={
            "held": {"name": "backup", "token": 10, "ttl": 29.9},
            "free": {"name": "backup", "token": None, "ttl": 0.0},
        },
        errors=(*WRITE, CasMismatch, UpgradePending),
    ),
}

_RATES: Final = {
    "requests_per_s": 40.0,
    "reads_per_s": 40.0,
    "writes_per_s": 0.0,
    "errors_per_s": 0.0,
    "bytes_per_s": 3600.0,
}

CLUSTER: Final[Mapping[str, OperationDoc]] = {
    "GET /v1/top": OperationDoc(
        id="sampleLoad",
        tag="Cluster",
        summary="The busiest clients, commands, keys and folders of all nodes; for admins",
        detail="The answer comes when the sample has ended. A forwarded request counts once, for its real client.",
        parameters=top.PARAMETERS,
        answer=TopSample,
        answered={
            "one client": {
                "time_s": 2.0,
                "nodes": ["n1", "n2"],
                "missing": [{"node": "n3", "reason": "it did not answer"}],
                "total": _RATES,
                "uncounted_per_s": 0.0,
                "clients": [
                    {**_RATES, "name": "web.py", "token": "shop", "address": "10.0.0.7", "connections": 4, "watches": 1}
                ],
                "commands": [{**_RATES, "name": "get"}],
                "keys": [{**_RATES, "name": "shop/prices"}],
                "folders": [{**_RATES, "name": "shop/"}],
            }
        },
    ),
    "GET /v1/du": OperationDoc(
        id="measureFolders",
        tag="Cluster",
        summary="The keys and memory of each folder below a prefix, page by page",
        detail="A folder ends at `/` or `:`. Add up the pages of all `groups`, with and without `history`.",
        parameters=scans.DU_PARAMETERS,
        headers=("X-DKV-Timeout",),
        answer=SizesPage,
        answered={
            "last page": {"sizes": [{"name": "app/", "count": 3, "memory_bytes": 520}], "next": None, "groups": [1]}
        },
        errors=READ,
    ),
    "GET /nodes": OperationDoc(
        id="listNodes",
        tag="Cluster",
        summary="Members and voters, as this node sees them",
        answered={
            "three nodes": {
                "node": "n1",
                "cluster": "019b38e2-5f0c",
                "term": 2,
                "members": [
                    {
                        "id": "n1",
                        "identity": "n1.0a1b2c3d",
                        "rest": "127.0.0.1:30001",
                        "raft": "127.0.0.1:50001",
                        "voter": True,
                        "leader": True,
                        "reachable": True,
                        "last_move": None,
                    }
                ],
                "moves_saved": True,
                "others": [],
                "voters": ["n1", "n2", "n3"],
                "can_lose": 1,
                "autopilot": [],
            }
        },
    ),
    "DELETE /nodes/{name}": OperationDoc(
        id="removeNode",
        tag="Cluster",
        summary="Remove a member, dead or alive",
        headers=("X-DKV-Timeout",),
        answered={"removed": {"node": "n3", "removed": True}},
        errors=(*CHANGE, RouteNotFound),
    ),
    "GET /leader": OperationDoc(
        id="getLeader",
        tag="Cluster",
        summary="Who leads",
        answer=LeaderHint,
        answered={"known": _LEADER},
    ),
    "POST /leader": OperationDoc(
        id="transferLeadership",
        tag="Cluster",
        summary="Hand the leadership over",
        detail="Without a target, to the healthiest follower.",
        headers=("X-DKV-Timeout",),
        body=TransferRequest,
        sent={"to n2": {"target": "n2"}},
        needs_body=False,
        answer=LeaderHint,
        answered={"n2 leads": {"id": "n2", "rest": "127.0.0.1:30002"}},
        errors=CHANGE,
    ),
    "GET /v1/shards": OperationDoc(
        id="getShards",
        tag="Cluster",
        summary="Which group has each slot, and which nodes hold and lead each group",
        detail="From this node's copy of the table. Version 0 is a cluster that is not sharded.",
        parameters=shards.PARAMETERS,
        answered={"one group": _SHARDS},
    ),
    "PATCH /v1/shards": OperationDoc(
        id="configureShards",
        tag="Cluster",
        summary="Set the number of groups and replicas, or switch balancing off and on",
        detail="More than one group shards the cluster while it runs. That cannot be undone.",
        headers=("X-DKV-Timeout",),
        body=SettingsOrder,
        sent={"balance": {"balance": True}},
        answered={"the table": _SHARDS},
        errors=(*CHANGE, UpgradePending),
    ),
    "POST /v1/shards/moves": OperationDoc(
        id="moveShards",
        tag="Cluster",
        summary="Move slots, a replica or a leadership",
        detail="The answer comes when it is done.",
        headers=("X-DKV-Timeout",),
        body=MoveOrder,
        sent={"slots": {"slots": [7], "group": 2}, "a replica": {"group": 2, "from": "n1", "to": "n4"}},
        answered={"the table": _SHARDS},
        errors=CHANGE,
    ),
    "POST /join": OperationDoc(
        id="joinCluster",
        tag="Cluster",
        summary="Let a node in; sent by nodes, not by people",
        headers=("X-DKV-Timeout",),
        body=JoinRequest,
        sent={
            "n4": {
                "identity": "n4.0a1b2c3d",
                "name": "n4",
                "rest": "127.0.0.1:30004",
                "raft": "127.0.0.1:50004",
                "version": "0.1.0",
            }
        },
        answer=JoinAnswer,
        answered={"let in": {"cluster": "019b38e2-5f0c", "founder": "n1.0a1b2c3d", "leader": "n1.0a1b2c3d"}},
        errors=CHANGE,
    ),
    "POST /leave": OperationDoc(
        id="leaveCluster",
        tag="Cluster",
        summary="Make this node leave the cluster, and stop",
        headers=("X-DKV-Timeout",),
        answered={"left": {"left": True}},
        errors=CHANGE,
    ),
}

NODE: Final[Mapping[str, OperationDoc]] = {
    "GET /": OperationDoc(
        id="listRoutes",
        tag="Node",
        summary="List the routes, with a command to try",
        answered={"routes": {"dkv": "a replicated key-value store", "try": "curl …", "endpoints": {}}},
    ),
    "GET /livez": OperationDoc(
        id="isAlive",
        tag="Node",
        summary="Whether the process serves requests",
        answered={"alive": {"status": "ok"}},
    ),
    "GET /readyz": OperationDoc(
        id="isReady",
        tag="Node",
        summary="Whether this node can serve clients, by a real read",
        parameters=frozenset({"groups", "slow", "verbose", "wait"}),
        headers=("X-DKV-Timeout",),
        answered={
            "verbose": {"status": "ok", "checks": {"leader": "ok", "read": "ok", "disk": "ok", "member": "ok"}},
            "full": {"status": "ok", "checks": {"leader": "ok"}, "warnings": {"connections": "this node is full: …"}},
        },
    ),
    "GET /status": OperationDoc(
        id="getStatus",
        tag="Node",
        summary="Everything that this node knows about itself",
        answered={
            "leader": {
                "id": "n1",
                "version": "0.1.0",
                "uptime_s": 12.5,
                "phase": "idle",
                "troubles": [],
                "role": "leader",
                "term": 2,
                "leader": _LEADER,
                "commit_index": 22,
                "applied_index": 22,
                "keys": 3,
                "voters": ["n1", "n2", "n3"],
            }
        },
    ),
    "GET /hashkv": OperationDoc(
        id="getDigest",
        tag="Node",
        summary="Applied index and digest of this node's state: equal index, equal digest",
        answered={"state": {"node": "n1", "index": 22, "digest": "b06288c4d95d43156c51e7cb46c224e8"}},
    ),
    "GET /v1/backup": OperationDoc(
        id="getBackup",
        tag="Cluster",
        summary="The whole state of the cluster, as one file",
        detail="It holds all that was acknowledged before the request. Any node makes it, best a follower. "
        "`dkv backup --check` checks it, and `dkv restore` makes a new cluster of it.",
        headers=("X-DKV-Timeout",),
        answer_types=(BYTES,),
        errors=(NoSpace,),
    ),
    "GET /metrics": OperationDoc(
        id="getMetrics",
        tag="Node",
        summary="Metrics for Prometheus",
        detail="To get only some metrics, name each in the query: `?name[]=dkv_raft_term&name[]=dkv_kv_keys`.",
        answer_types=("text/plain; version=0.0.4",),
    ),
    "GET /openapi.json": OperationDoc(id="getDocument", tag="Node", summary="This document"),
    "GET /docs": OperationDoc(
        id="getDocs", tag="Node", summary="The same as a page, to read and to try", answer_types=(HTML,)
    ),
}

_RIGHTS: Final = {"read": ["prices/"], "write": ["shop/"], "admin": False}
_TOKEN: Final = {"name": "shop", **_RIGHTS, "fingerprint": "9f86d081"}

TOKENS: Final[Mapping[str, OperationDoc]] = {
    "GET /v1/tokens": OperationDoc(
        id="listTokens",
        tag="Tokens",
        summary="The names and rights of all tokens",
        answer=tokens.TokensReply,
        answered={"one": {"tokens": [_TOKEN]}},
        errors=READ,
    ),
    "PUT /v1/tokens/{token}": OperationDoc(
        id="createToken",
        tag="Tokens",
        summary="Create a token",
        detail="The answer tells it this once: the cluster keeps only its hash.",
        headers=WRITES,
        body=tokens.NewToken,
        sent={"shop": _RIGHTS},
        answer=tokens.TokenReply,
        answered={"shop": {**_TOKEN, "token": "dkv_…"}},
        errors=(*WRITE, CasMismatch),
    ),
    "PATCH /v1/tokens/{token}": OperationDoc(
        id="updateToken",
        tag="Tokens",
        summary="Replace all permissions of a token",
        headers=WRITES,
        body=Rights,
        sent={"shop": _RIGHTS},
        answer=tokens.TokenReply,
        answered={"shop": _TOKEN},
        errors=(*WRITE, KeyNotFound, CasMismatch),
    ),
    "DELETE /v1/tokens/{token}": OperationDoc(
        id="revokeToken",
        tag="Tokens",
        summary="Revoke a token",
        headers=WRITES,
        answered={"shop": {"name": "shop", "revoked": True}},
        errors=(*WRITE, KeyNotFound),
    ),
}

_RULE: Final = {"prefix": "config/", "keep": 2592000, "complete_from": "2027-01-04T09:30:00.250000Z"}
_CHANGE: Final = {
    "key": "config/checkout",
    "time": "2027-01-05T03:12:07.481516Z",
    "author": "deploy",
    "kind": "set",
    "old": {"val": "on", "revision": 10},
    "new": {"val": "off", "revision": 52},
    "revision": 52,
    "number": 0,
    "sequence": 0,
    "earlier": None,
}

HISTORY: Final[Mapping[str, OperationDoc]] = {
    "GET /v1/history": OperationDoc(
        id="listChanges",
        tag="History",
        summary="Who changed a kept key or prefix, when, and from what",
        detail="Give either `key` or `prefix`. Repeat the request with `next` as `token` until `next` is null.",
        parameters=history.LIST_PARAMETERS,
        headers=("X-DKV-Timeout",),
        answer=changes.ChangePage,
        answered={
            "last page": {
                "changes": [_CHANGE],
                "next": None,
                "now": "2027-01-05T03:20:00.250000Z",
                "rules": [_RULE],
                "purges": [],
            }
        },
        errors=READ,
    ),
    "GET /v1/history/rules": OperationDoc(
        id="listHistoryRules",
        tag="History",
        summary="The prefixes whose history is kept",
        answer=changes.RulesReply,
        answered={"one": {"rules": [_RULE]}},
        errors=READ,
    ),
    "PUT /v1/history/rules": OperationDoc(
        id="keepHistory",
        tag="History",
        summary="Keep the history of a prefix, or change its retention",
        detail="Whoever may read a key can then read its earlier values. The first rule raises the feature level to 8.",
        parameters=history.KEEP_PARAMETERS,
        required=("prefix", "keep"),
        headers=("X-DKV-Timeout",),
        answer=changes.KeptReply,
        answered={"first": {**_RULE, "raised_feature_level": True, "feature_level": 9}},
        errors=(*CHANGE, UpgradePending),
    ),
    "DELETE /v1/history/rules": OperationDoc(
        id="stopHistory",
        tag="History",
        summary="Record no more changes under a prefix",
        detail="The recorded versions stay for their retention, unless they are purged.",
        parameters=history.STOP_PARAMETERS,
        required=("prefix",),
        headers=("X-DKV-Timeout",),
        answer=changes.StoppedReply,
        answered={"stopped": {"stopped": True}},
        errors=CHANGE,
    ),
    "POST /v1/history/purge": OperationDoc(
        id="purgeHistory",
        tag="History",
        summary="Remove the recorded versions of a key or a prefix",
        parameters=history.SUBJECT_PARAMETERS,
        headers=("X-DKV-Timeout",),
        answer=changes.PurgedReply,
        answered={"purged": {"purged": 12}},
        errors=CHANGE,
    ),
}

OPERATIONS: Final[Mapping[str, OperationDoc]] = {**KEYS, **LOCKS, **HISTORY, **TOKENS, **CLUSTER, **NODE}

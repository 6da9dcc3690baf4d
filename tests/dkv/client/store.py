"""A scripted node with locks, a scan and a watch."""

import json
from itertools import count
from urllib.parse import parse_qsl, urlsplit

from tests.dkv.client.conftest import Answer, ScriptedNode

KEYS = [f"k{number:03}" for number in range(120)]


class Store(ScriptedNode):
    """Grants every request for a lock, so that only the client keeps its callers apart. ``most`` had it at once."""

    def __init__(self):
        super().__init__()
        self.tokens, self.holders, self.most, self.is_revoked = count(1), set(), 0, False

    def answer(self, request):
        url = urlsplit(request.path)
        query = dict(parse_qsl(url.query))
        if url.path == "/v1/watch":
            events = [f"id: {key}\ndata: {json.dumps({'kind': 'set', 'key': key, 'revision': 1})}\n\n" for key in KEYS]
            start = KEYS.index(query["from"]) + 1 if "from" in query else 0
            return Answer(
                body="".join(events[start : start + 40]).encode(), headers={"Content-Type": "text/event-stream"}
            )
        if url.path == "/v1/kv":
            end = int(query.get("token", 0)) + 5
            items = [{"key": key, "revision": 1} for key in KEYS[end - 5 : end]]
            return Answer(body={"items": items, "next": str(end) if end < len(KEYS) else None, "token": "t"})
        if url.path == "/v1/txn":
            return Answer(body={"succeeded": True, "replies": [{"val": None, "revision": 1}]})
        if url.path == "/":
            return Answer(body={"val": request.command["key"], "revision": 7})
        if request.method == "DELETE":
            self.holders.discard(query["id"])
            return Answer(body={"found": True})
        if "token" in query and self.is_revoked:
            return Answer(409, {"error": "Revoked.", "code": "LOCK_LOST"})
        self.holders.add(query["id"])
        self.most = max(self.most, len(self.holders))
        token = int(query.get("token") or next(self.tokens))
        return Answer(body={"token": token, "ttl": float(query["ttl"]), "waited": 0.0})

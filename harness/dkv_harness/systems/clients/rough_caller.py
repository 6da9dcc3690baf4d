"""``RoughCaller`` gets one request answered over rough connections, and asks again as the manual says.

It knows dkv only from the manual, and believes every answer. So a request counts as not applied if each attempt was
refused as ``not_applied`` or was never sent whole. If it takes effect all the same, the history shows that.
"""

from __future__ import annotations

import asyncio
import json
import random
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from dkv.client.locking import locks
from dkv.client.requests.protocol import Request
from dkv.client.transport.http1 import ReplyReader, Target, encoded
from dkv.runtime import transports
from dkv_harness.cluster.access.exchange import Credentials
from dkv_harness.interfaces import NotApplied, Unknown
from dkv_harness.systems.clients.rough_http import FILLERS, MOMENT_S, READ_BYTES, Conversation, Script, draw_script

ROUGH_SHARE = 0.3
"""The share of connections that break off."""
HASTY_SHARE = 0.3
"""The share of attempts to write that give a follower a timeout from HASTY_S, which a commit often exceeds."""
HASTY_S = (0.01, 0.018)
LEADER_SHARE = 0.7
"""The share of the other attempts that go straight to the leader."""
IMPATIENT_SHARE = 0.5
"""The share of waits for a lock that end after a time from IMPATIENT_S, which is about as long as a lock is held."""
IMPATIENT_S = (0.01, 0.08)
WITHOUT_ID_SHARE = 0.05
"""The share of writes without an idempotency id. It is small, because each unknown outcome costs the checker time."""
TRUSTING_SHARE = 0.3
"""The share of writes that are left to a follower to see through: sent once, without an id, and waited for."""
ATTEMPTS_MAX = 8
"""With this many attempts, hardly any request to a healthy cluster stays without an answer."""
CONNECT_S = 0.5
"""How long a caller tries to connect before it turns to another node."""
PAUSE_S = 0.02
"""The pause after a refusal, so that a cluster without a leader is not flooded."""
RESULTS = frozenset(
    {"KEY_NOT_FOUND", "CAS_MISMATCH", "PRECONDITION_FAILED", "TXN_FAILED", "LOCKED", "LOCK_LOST", "ANSWER_LOST"}
)
"""The errors that are a request's result. A repetition gets them too, so they end all doubt."""


class Result(NamedTuple):
    """An answer. ``code`` is one of ``RESULTS``, or empty for a success. ``sent_s`` is on the clock of locks."""

    code: str
    body: Any
    node: str
    sent_s: float


class RoughCaller:
    """Sends requests one after the other, to the leader and through followers."""

    def __init__(
        self, rng: random.Random, addresses: Sequence[str], name_of: Callable[[str], str], credentials: Credentials
    ) -> None:
        self._rng = rng
        self._addresses = [*addresses]
        self._name_of = name_of
        self._headers = credentials.headers
        self._tls = credentials.context()
        self._leader = ""
        self._mark = 0
        self.repeated_writes = 0
        """How many writes were answered after an attempt that may have taken effect."""
        self._connections: set[asyncio.Task[None]] = set()
        """The open connections, each of which ends within seconds."""

    async def ask(self, request: Request, timeout_s: float, *, needs_id: bool = False, waits: bool = False) -> Result:
        """Return the answer to a request. Raises ``NotApplied`` or ``Unknown``.

        Beside it, one connection with only fillers breaks off at some node. That costs the history no unknown outcome.
        If the request ``waits`` for a lock, some attempts hang up in the middle of the wait.
        """
        rng = self._rng
        headers = dict(request.headers)
        give_up = locks.now() + timeout_s
        is_repeatable = request.method == "GET"
        is_in_doubt = False
        trusts = not is_repeatable and rng.random() < TRUSTING_SHARE
        if not (is_repeatable or trusts) and (needs_id or rng.random() >= WITHOUT_ID_SHARE):
            is_repeatable = True
            headers["Idempotency-Key"] = locks.random_id()
            if self._mark:
                headers["X-DKV-Mark"] = str(self._mark)
        self._begin(rng.choice(self._addresses), draw_script(rng, rng.choice(FILLERS), self._headers, 1.0), timeout_s)
        for _ in range(ATTEMPTS_MAX):
            address, routed = self._routed(request, headers, trusts=trusts)
            node = self._name_of(address)
            sent_s = locks.now()
            is_impatient = waits and not trusts and rng.random() < IMPATIENT_SHARE
            wait_s = rng.uniform(*IMPATIENT_S) if is_impatient else give_up - sent_s
            body = await self._attempt(address, routed, wait_s, 0.0 if trusts else ROUGH_SHARE)
            code = body.get("code", "") if isinstance(body, dict) else ""
            if not code or (code in RESULTS and (body["outcome"] == "not_applied" or "replies" in body)):
                self.repeated_writes += is_in_doubt and request.method != "GET"
                return Result(code, body, node, sent_s)
            is_in_doubt |= body["outcome"] != "not_applied"
            if "error" in body and code != "NOT_LEADER":
                await asyncio.sleep(PAUSE_S)
                if not is_in_doubt and not needs_id:  # A repetition that succeeds would hide a false refusal.
                    break
            if (is_in_doubt and not is_repeatable) or locks.now() >= give_up:
                break
        raise Unknown(code, node) if is_in_doubt else NotApplied(code, node)

    async def ask_once(self, request: Request, patience_s: float) -> Result | None:
        """Have any node see a write through, and hang up after ``patience_s``. Returns a success, or else None."""
        address = self._rng.choice(self._addresses)
        sent_s = locks.now()
        headers = {"Idempotency-Key": locks.random_id()}
        forwarded = Request(request.method, f"{request.path}&forward=1", request.body, headers)
        body = await self._attempt(address, forwarded, patience_s, 0.0)
        return None if "code" in body else Result("", body, self._name_of(address), sent_s)

    async def repeat(self, request: Request, duration_s: float, hear: Callable[[Result], object]) -> None:
        """Send a request to the leader again and again on one connection, which is fast enough to keep it busy.

        ``hear`` gets each success, and any error but one redirect ends it. Raises ``OSError``, and has no timeout.
        """
        address = self._rng.choice(self._addresses)
        end_s = locks.now() + duration_s
        request = Request(request.method, f"{request.path}&forward=0", request.body, self._headers)
        for _ in range(2):
            target = Target(address)
            reader, writer = await asyncio.open_connection(target.host, target.port, ssl=self._tls)
            try:
                while True:
                    sent_s = locks.now()
                    parser = ReplyReader()
                    reply = None
                    transports.write(writer, encoded(target, request))
                    while reply is None:
                        reply = parser.feed(await reader.read(READ_BYTES))
                    if reply.status == 200:
                        hear(Result("", json.loads(reply.body), self._name_of(address), sent_s))
                    if reply.status != 200 or locks.now() >= end_s:
                        break
            finally:
                writer.transport.abort()
            if reply.status != 307:
                return
            address = json.loads(reply.body)["leader"]["rest"]

    async def close(self) -> None:
        for task in self._connections:
            task.cancel()
        await asyncio.gather(*self._connections, return_exceptions=True)

    def _begin(self, address: str, script: Script, timeout_s: float) -> tuple[Conversation, asyncio.Task[None]]:
        conversation = Conversation(script)
        task = asyncio.create_task(conversation.run(address, self._tls, CONNECT_S, timeout_s))
        self._connections.add(task)
        task.add_done_callback(self._connections.discard)
        return conversation, task

    def _routed(self, request: Request, headers: dict[str, str], *, trusts: bool) -> tuple[str, Request]:
        """Draw the node of one attempt, and whether it is to forward the request and to give up early."""
        rng = self._rng
        path = f"{request.path}{'&' if '?' in request.path else '?'}forward="
        address = rng.choice(self._addresses)
        forward = rng.choice("011")
        if trusts or (request.method != "GET" and rng.random() < HASTY_SHARE):
            address = rng.choice([each for each in self._addresses if each != self._leader] or self._addresses)
            forward = "1"
            headers = headers if trusts else headers | {"X-DKV-Timeout": f"{rng.uniform(*HASTY_S):.3f}"}
        elif self._leader and rng.random() < LEADER_SHARE:
            address = self._leader
        return address, Request(request.method, path + forward, request.body, headers)

    async def _attempt(self, address: str, request: Request, timeout_s: float, rough_share: float) -> Any:
        """Return the reply's JSON, or without a reply a ``code`` and an ``outcome``.

        A stalled connection is left to itself, so its request may arrive after the repetition.
        """
        script = draw_script(self._rng, request, self._headers, rough_share)
        conversation, task = self._begin(address, script, timeout_s)
        await (asyncio.sleep(MOMENT_S) if script.stalls else task)
        if (reply := conversation.reply) is None:
            if conversation.may_arrive:
                return {"code": "NO_REPLY", "outcome": "unknown"}
            return {"code": "NOT_SENT", "outcome": "not_applied"}
        body = json.loads(reply.body)
        self._mark = max(self._mark, int(reply.headers.get("x-dkv-mark", 0)))
        if reply.status == 307:
            self._leader = body["leader"]["rest"]
            if self._leader not in self._addresses:
                self._addresses.append(self._leader)
        elif reply.headers.get("x-dkv-leader") == self._name_of(address):
            self._leader = address
        return body

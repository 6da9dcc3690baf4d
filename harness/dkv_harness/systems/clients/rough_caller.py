"""``RoughCaller`` sends a request over deliberately unreliable connections, and retries as dkv's manual prescribes.

It takes each reply at face value. So it records a request as not applied if every attempt was either refused as
``not_applied`` or not sent completely. If such a request takes effect anyway, the check of the history finds a
violation.
"""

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
"""The share of connections that the client deliberately disrupts, by stalling, closing or resetting them."""
HASTY_SHARE = 0.3
"""The share of write attempts that go to a follower with a very short timeout, drawn from the range HASTY_S.

A commit often takes longer than that timeout.
"""
HASTY_S = (0.01, 0.018)
LEADER_SHARE = 0.7
"""The share of attempts that go straight to the leader, among those that are not deliberately sent to a follower."""
IMPATIENT_SHARE = 0.5
"""The share of waits for a lock that the client abandons after a short time, drawn from the range IMPATIENT_S.

That is about as long as a lock is usually held.
"""
IMPATIENT_S = (0.01, 0.08)
WITHOUT_ID_SHARE = 0.05
"""The share of writes without an idempotency id. It is small, because each unknown outcome costs the checker time."""
TRUSTING_SHARE = 0.3
"""The fraction of writes that are sent exactly once, to a follower, without an idempotency id.

The client does not disrupt that connection, and waits for the reply. So the write tests whether the follower completes
it without help from the client's retries.
"""
ATTEMPTS_MAX = 8
"""The maximum number of attempts for one request. With this many, almost every request to a healthy cluster is
answered.
"""
CONNECT_S = 0.5
"""How long a caller tries to connect before it turns to another node."""
PAUSE_S = 0.02
"""The pause after a refusal, so that a cluster without a leader is not flooded."""
RESULTS = frozenset(
    {"KEY_NOT_FOUND", "CAS_MISMATCH", "PRECONDITION_FAILED", "TXN_FAILED", "LOCKED", "LOCK_LOST", "ANSWER_LOST"}
)
"""The error codes that are the final result of a request, such as a failed compare-and-set.

A retry would get the same error. So after such a reply, the outcome of earlier attempts is no longer unknown either.
"""


class Result(NamedTuple):
    """The answer to a request. ``code`` is one of ``RESULTS``, or empty for a success.

    ``sent_s`` is when the request was sent, by ``locks.now``.
    """

    code: str
    body: Any
    node: str
    sent_s: float


class RoughCaller:
    """A raw HTTP client that deliberately stalls or breaks some of its connections, and retries as the manual says.

    It sends one request at a time, to the leader or through a follower.
    """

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
        """The number of writes that were retried after an attempt with an unknown outcome, and then got an answer."""
        self._connections: set[asyncio.Task[None]] = set()
        """The open connections, each of which ends within seconds."""

    async def ask(self, request: Request, timeout_s: float, *, needs_id: bool = False, waits: bool = False) -> Result:
        """Send a request, with retries, and return its answer. Raises ``NotApplied`` or ``Unknown``.

        As extra stress, it also opens a second connection to a random node and disrupts it. That connection carries
        only filler requests, so it adds no operation of unknown outcome to the history.

        Set ``waits`` if the request waits for a lock. Some attempts then close the connection in the middle of that
        wait.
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
        """Send a write once to a random node, which may forward it, and close the connection after ``patience_s``.

        Return the result if the write succeeded, and otherwise None.
        """
        address = self._rng.choice(self._addresses)
        sent_s = locks.now()
        headers = {"Idempotency-Key": locks.random_id()}
        forwarded = Request(request.method, f"{request.path}&forward=1", request.body, headers)
        body = await self._attempt(address, forwarded, patience_s, 0.0)
        return None if "code" in body else Result("", body, self._name_of(address), sent_s)

    async def repeat(self, request: Request, duration_s: float, hear: Callable[[Result], object]) -> None:
        """Send a request to the leader repeatedly for ``duration_s``, on one connection, fast enough to keep the leader
        busy.

        ``hear`` is called with each success. One redirect is followed, and any other error reply ends the loop. Raises
        ``OSError``, and has no timeout.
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
        """Randomly choose the node for one attempt, and return its address and the adjusted request.

        It also chooses whether the node may forward the request, and whether the node gets a very short timeout.
        """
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
        """Make one attempt, and return the reply's JSON. Without a reply, return a dict with a ``code`` and an
        ``outcome``.

        A deliberately stalled connection continues in the background, so its request may arrive after the retry.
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

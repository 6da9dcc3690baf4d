"""``DkvPipeliner`` sends the requests of the workload ``pipeline`` to dkv.

It either writes a pipeline of raw HTTP requests to one connection, or makes calls through one shared ``AsyncClient``.
"""

import asyncio
import json
import random
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, closing, suppress

from dkv.client import AsyncClient, DkvError, Outcome
from dkv.client.requests.protocol import Reply, Request, parse_answer, parse_refusal
from dkv.client.transport.http1 import ReplyStream, Target, encoded
from dkv.runtime import transports
from dkv_harness.checker.pipelines import Step
from dkv_harness.cluster.access.exchange import Credentials
from dkv_harness.history.events import EventType

REQUEST_S = 1.0
PIPELINE_S = 3.0
"""REQUEST_S is the timeout that the node gets for one request. PIPELINE_S is the client's for a whole pipeline."""
READ_BYTES = 64 * 1024


class DkvPipeliner:
    """Sends the pipeline workload's steps to dkv. ``addresses`` returns the current nodes' addresses by name."""

    def __init__(
        self, client: AsyncClient, addresses: Callable[[], Mapping[str, str]], credentials: Credentials
    ) -> None:
        self._client = client
        self._addresses = addresses
        self._credentials = credentials
        self._leader = ""

    async def pipeline(self, steps: Sequence[Step], rng: random.Random) -> None:
        """Send the steps as one HTTP pipeline on one connection.

        It usually goes to the leader, which forwards the requests for keys of other Raft groups. A step that gets no
        reply has an unknown outcome.
        """
        nodes = self._addresses()
        target = Target(nodes[self._leader if self._leader in nodes and rng.random() < 0.8 else rng.choice([*nodes])])
        data = b"".join(encoded(target, self._request(step)) for step in steps)
        cut = rng.randrange(len(data))
        with suppress(OSError):  # This includes timeouts and truncated replies.
            async with asyncio.timeout(PIPELINE_S):
                reader, writer = await asyncio.open_connection(
                    target.host, target.port, ssl=self._credentials.context()
                )
                with ExitStack() as stack, closing(ReplyStream()) as stream:
                    # Abort, because an orderly TLS shutdown would wait for a paused node.
                    stack.callback(writer.transport.abort)
                    transports.write(writer, data[:cut])
                    await asyncio.sleep(rng.choice((0, 0.001)))
                    transports.write(writer, data[cut:])
                    awaited = deque(steps)
                    while awaited and stream.keeps_alive:
                        for reply in stream.feed(await reader.read(READ_BYTES), len(awaited)):
                            self._note(awaited.popleft(), reply)

    def _request(self, step: Step) -> Request:
        command = {"cmd": "set", "val": str(step.number)} if step.is_set else {"cmd": "get"}
        headers = {**self._credentials.headers, "X-DKV-Timeout": str(REQUEST_S)}
        return Request("POST", "/?forward=false", json.dumps({**command, "key": step.key}).encode(), headers)

    def _note(self, step: Step, reply: Reply) -> None:
        self._leader = reply.headers.get("x-dkv-leader", "")
        if reply.status == 200:
            step.end = EventType.OK
            step.number = step.number if step.is_set else int(parse_answer(reply).val or 0)
            return
        error = parse_refusal(reply).error
        step.end = EventType.OK if error.code == "KEY_NOT_FOUND" else _end_of(error)

    async def call(self, step: Step) -> None:
        try:
            if step.is_set:
                await self._client.set(step.key, str(step.number))
            else:
                step.number = int(await self._client.get(step.key) or 0)
            step.end = EventType.OK
        except DkvError as error:
            step.end = _end_of(error)


def _end_of(error: DkvError) -> EventType:
    return EventType.FAIL if error.outcome is Outcome.NOT_APPLIED else EventType.INFO

"""All that the testbed needs to know about tinystore."""

import sys
from collections.abc import Sequence
from pathlib import Path

from dkv_harness.systems import Adapter, HttpConnection, Node, NotApplied, Unknown, Version


class TinyConnection(HttpConnection):
    async def read(self, key: str) -> Version:
        status, reply = await self.json("GET", f"/kv/{key}")
        if status != 200:
            raise NotApplied(reply)
        return Version(reply)

    async def write(self, key: str, value: str) -> Version:
        status, reply = await self.json("PUT", f"/kv/{key}", value)
        if status == 503:
            raise NotApplied(reply)
        if status != 200:
            raise Unknown(reply)
        return Version(value)


class Tiny(Adapter):
    program = (sys.executable, str(Path(__file__).with_name("tinystore.py")))

    def command(self, node: Node, nodes: Sequence[Node]) -> list[str]:
        return [*self.program, node.address, node.data_dir, ",".join(other.address for other in nodes)]

    async def connect(self, node: Node, nodes: Sequence[Node]) -> TinyConnection:
        return await TinyConnection.open(node.host, node.port)

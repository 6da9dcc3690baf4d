"""An adapter whose nodes only sleep, for tests of what the testbed does around a process."""

from collections.abc import Sequence

from dkv_harness.systems import Adapter, Connection, Node, Version


class Nowhere(Connection):
    async def read(self, key: str) -> Version:
        return Version(None)

    async def write(self, key: str, value: str) -> Version:
        return Version(value)

    def close(self) -> None: ...


class Idle(Adapter):
    """It never touches its data directory."""

    def command(self, node: Node, nodes: Sequence[Node]) -> list[str]:
        return ["sleep", "200"]

    async def connect(self, node: Node, nodes: Sequence[Node]) -> Connection:
        return Nowhere()

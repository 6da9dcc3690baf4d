"""A table in place of the name servers, so that no test asks a real one."""

import asyncio
import socket
from typing import Any

from dkv.protocol.addresses import is_name


def resolve_by(names: dict[str, list[str]]) -> None:
    """For the rest of the running loop's life. The test may change ``names`` later."""

    async def getaddrinfo(host: str, port: int, *, type: int = 0, **_: Any) -> list[Any]:
        host.encode("idna")
        ips = names.get(host) if is_name(host) else [host]
        if not ips:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return [socket.getaddrinfo(ip, port, type=type, flags=socket.AI_NUMERICHOST)[0] for ip in ips]

    asyncio.get_running_loop().getaddrinfo = getaddrinfo  # type: ignore[assignment]

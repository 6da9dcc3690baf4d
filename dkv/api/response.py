"""An HTTP response whose headers are composed as one string, for speed.

Half of the cost of aiohttp's own ``Response`` goes into its headers. Measured with wrk and a fixed reply on one core,
aiohttp's class served 10,600 requests per second, and this one 20,000.
"""

import asyncio
from collections.abc import Callable
from http import HTTPStatus
from typing import Final

STATUS_LINES: Final = {status.value: f"HTTP/1.1 {status.value} {status.phrase}\r\n" for status in HTTPStatus}

JSON: Final = "application/json"
TEXT: Final = "text/plain; charset=utf-8"
EVENTS: Final = "text/event-stream"
HTML: Final = "text/html; charset=utf-8"
BYTES: Final = "application/octet-stream"


class Response:
    """A status, header lines and a body.

    Each line of ``head`` ends with CRLF, and the caller must make sure that no value contains CR or LF. ``closes`` ends
    the connection after this reply.
    """

    __slots__ = ("body", "closes", "head", "status")

    def __init__(self, status: int, head: str, body: bytes, *, closes: bool = False) -> None:
        self.status = status
        self.head = head
        self.body = body
        self.closes = closes

    def encode(self, *, keep_alive: bool, minor_version: int = 1, without_body: bool = False) -> bytes:
        """Return the bytes to send.

        ``keep_alive`` and ``minor_version`` are those of the request. An HTTP/1.0 client needs an explicit
        ``Connection: keep-alive``.
        """
        connection = ""
        if self.closes or not keep_alive:
            self.closes = True
            connection = "Connection: close\r\n"
        elif minor_version == 0:
            connection = "Connection: keep-alive\r\n"
        status_line = STATUS_LINES.get(self.status) or f"HTTP/1.1 {self.status} \r\n"
        head = f"{status_line}{self.head}{connection}\r\n".encode("latin-1")
        return head if without_body else head + self.body


class StreamedResponse(Response):
    """A response that consists only of its status and headers. After they are sent, ``begin`` takes over the
    connection.
    """

    __slots__ = ("begin",)

    def __init__(self, head: str, begin: Callable[[asyncio.Transport], None]) -> None:
        super().__init__(200, head, b"", closes=True)
        self.begin = begin

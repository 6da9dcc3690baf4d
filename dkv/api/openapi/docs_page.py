"""Serves ``/openapi.json``, and the page ``/docs`` that displays it. The page loads nothing from other servers.

Both are built at their first request, so that they do not slow down the node's start.
"""

import re
from base64 import b64encode
from collections.abc import Sequence
from hashlib import sha256
from importlib import resources
from typing import Final

import msgspec

import dkv
from dkv.api.envelope import Envelope
from dkv.api.exchange import Exchange
from dkv.api.response import HTML, Response
from dkv.api.routing import Need, Resource

_INLINE: Final = re.compile(r"<(style|script)>(.*?)</\1>", re.DOTALL)


class DocsRoutes:
    """The handlers of ``/openapi.json`` and ``/docs``. ``others`` are the remaining resources to describe."""

    def __init__(self, envelope: Envelope, others: Sequence[Resource]) -> None:
        self._envelope = envelope
        self._all = [*others, *self.resources()]
        self._document = self._page = b""
        self._policy = ""

    def resources(self) -> list[Resource]:
        return [
            Resource("/openapi.json", {"GET": self._get_document}, always=True, need=Need.NOTHING),
            Resource("/docs", {"GET": self._get_page}, always=True, need=Need.NOTHING),
        ]

    async def _get_document(self, exchange: Exchange) -> Response:
        if not self._document:
            from dkv.api.openapi.document import document
            from dkv.api.openapi.operations import OPERATIONS

            self._document = msgspec.json.encode(document(self._all, OPERATIONS, dkv.__version__))
        return self._envelope.reply(exchange, self._document)

    async def _get_page(self, exchange: Exchange) -> Response:
        if not self._page:
            page = resources.files("dkv.api.openapi").joinpath("docs_page.html").read_text("utf-8")
            logo = resources.files("dkv").joinpath("docs", "logo.svg").read_text("utf-8")
            self._page, self._policy = page.replace("%%logo%%", logo).encode(), policy(page)
        extra = f"Content-Security-Policy: {self._policy}\r\n"
        return self._envelope.reply(exchange, self._page, content_type=HTML, extra=extra)


def policy(page: str) -> str:
    """Return the Content-Security-Policy for ``page``.

    It allows only the page's own inline style and script, and requests to its own node. It forbids framing.
    """
    hashes = {
        kind: f"'sha256-{b64encode(sha256(text.encode()).digest()).decode()}'" for kind, text in _INLINE.findall(page)
    }
    return (
        f"default-src 'none'; script-src {hashes['script']}; style-src {hashes['style']}; img-src data:; "
        "connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    )

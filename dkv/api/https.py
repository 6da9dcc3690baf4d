"""Serves HTTPS and plain HTTP on one port.

``dkv.api.guard`` decides whether plain HTTP is allowed, so that a client which lacks TLS gets a readable HTTP error.
"""

import asyncio
import logging
from typing import Final

from dkv.runtime.certificates import Certificates
from dkv.runtime.clock import Clock
from dkv.runtime.logs import Complaints, Reminders
from dkv.runtime.tls import Pacer, TlsLayer

RESERVE_SHARE: Final = 0.15
"""The fraction of a busy node's time that may go into TLS handshakes with clients beyond its connection limit.

The node will refuse most of these clients anyway. One TLS handshake costs as much as dozens of gets, and the rest of
the refusal doubles that cost.
"""


class Https:
    """The TLS state that one node's client connections share."""

    def __init__(self, certificates: Certificates, clock: Clock) -> None:
        self._certificates = certificates
        self._clock = clock
        self._pacer = Pacer()
        self._reserve_pacer = Pacer(RESERVE_SHARE)
        self._reminders = Reminders()
        self._complaints = Complaints(logging.getLogger("dkv.api"))

    def wrap(self, protocol: asyncio.Protocol, *, is_full: bool) -> asyncio.Protocol:
        """Wrap a new connection's protocol in TLS, with the newest certificate."""
        context = self._certificates.contexts.serving
        first = self._reserve_pacer if is_full else None
        return TlsLayer(
            protocol, context, on_refusal=self._refused, takes_plain=True, pacer=self._pacer, first_pacer=first
        )

    def _refused(self, host: str, why: str) -> None:
        self._certificates.refusals += 1
        now = self._clock.now()
        if self._reminders.is_due((host, why), now):
            self._complaints.note(now, logging.WARNING, f"TLS handshake with a client failed: {why}", client=host)

"""The steps that every request goes through: its id, admission, error handling, metrics and logging.

They are the same for requests that aiohttp serves and for those in the lane, dkv's own fast HTTP handler.

Invariant: every request that was read gets exactly one reply, whatever happens. A broken invariant ends the process.
"""

import asyncio
import logging
import re
import secrets
from collections.abc import Callable
from enum import StrEnum
from typing import Any, Final

import msgspec

from dkv.api.admission.bulk import Bulk
from dkv.api.admission.limits import REQUEST_ID_CHARS_MAX, Admission, Limits
from dkv.api.bodies import DeletedBody
from dkv.api.cors import Cors
from dkv.api.envelope import Envelope
from dkv.api.exchange import FORWARDED_BY, USER_AGENT, Exchange
from dkv.api.plans import KEYS_TARGET
from dkv.api.proxies import TrustedProxies
from dkv.api.response import Response
from dkv.api.top.sampling import Sampling, keys_of
from dkv.errors import (
    BadRequest,
    DkvError,
    Forbidden,
    InternalError,
    Outcome,
    Timeout,
    TlsRequired,
    Unauthorized,
    WrongCluster,
)
from dkv.kv.commands import BeyondCeiling
from dkv.protocol.client_names import decode_name
from dkv.protocol.command_names import NO_COMMAND, CommandName, command_of
from dkv.protocol.folders import folder_of
from dkv.runtime.clock import Clock
from dkv.runtime.connection_errors import is_broken_invariant
from dkv.runtime.counters import CommandMeter
from dkv.runtime.logs import Complaints
from dkv.runtime.metrics import Metrics

_logger = logging.getLogger("dkv.api")

_REQUEST_ID: Final = re.compile(rf"[!-~]{{1,{REQUEST_ID_CHARS_MAX}}}", re.ASCII)

LOGGED_DELETION_KEYS_MIN: Final = 100
"""The deletion of a prefix is logged if it removes at least this many keys."""

LOGGED_FOLDER_CHARS_MAX: Final = 100
"""A key's folder is cut to this length in the log, since it may be as long as a key."""

_REDIRECT: Final = 307


class OnFollower(StrEnum):
    """What a follower does with a write: redirect the client to the leader, or forward the request itself."""

    REDIRECT = "redirect"
    FORWARD = "forward"


class Handling:
    """The steps that all requests to one node share: request ids, admission, error handling, metrics and logging.

    If an invariant is broken, ``on_fatal`` is called with the exception, and ends the process.
    """

    def __init__(
        self,
        envelope: Envelope,
        limits: Limits,
        clock: Clock,
        *,
        on_fatal: Callable[[BaseException], None],
        metrics: Metrics,
        cors: Cors,
        proxies: TrustedProxies,
        sampling: Sampling,
        value_bytes_max: Callable[[], int],
    ) -> None:
        bulk = Bulk(limits.queued_body_bytes(), clock, metrics.queue, limits.waiting_fraction)
        self.admission = Admission(limits, bulk)
        self.drained = asyncio.Event()
        self.proxies = proxies
        self._envelope = envelope
        self._slow_request_s = limits.slow_request_s
        self._clock = clock
        self._on_fatal = on_fatal
        self._cors = cors
        self._value_bytes_max = value_bytes_max
        self._complaints = Complaints(_logger)
        self._errors = metrics.connection_errors
        self._metrics = metrics
        self._command_meters: dict[CommandName, CommandMeter] = {}
        self._sampling = sampling
        self._request_count = 0
        self._request_prefix = f"{secrets.token_hex(4)}-"

    def request_id(self, header: str | None) -> str:
        """The client's request id if it is valid, and otherwise a new one."""
        if header is not None and _REQUEST_ID.fullmatch(header) is not None:
            return header
        self._request_count += 1
        return self._request_prefix + str(self._request_count)

    def screen(self, exchange: Exchange) -> None:
        """Raise ``Forbidden`` for a request that a foreign web page may have sent."""
        self._cors.check(exchange)

    def leave(self, exchange: Exchange, *, has_succeeded: bool = False) -> None:
        """Count a request as finished. Called for each request that ``admission`` let in."""
        admission = self.admission
        admission.leave(exchange.reserved_bytes, exchange.is_slow)
        if exchange.work is not None:
            self.release_share(exchange, has_succeeded=has_succeeded)
        elif has_succeeded:
            admission.bulk.window.cheap_count += 1
        if exchange.memory is not None:
            admission.bulk.leave(admission.bulk.memory, exchange.memory)
        if admission.draining and admission.is_idle:
            self.drained.set()

    def release_share(self, exchange: Exchange, *, has_succeeded: bool = False) -> None:
        """Release the capacity that a large request holds in the work queue, so that the next one can start."""
        if exchange.work is not None:
            bulk = self.admission.bulk
            job = exchange.work
            exchange.work = None
            bulk.leave(bulk.work, job, has_succeeded=has_succeeded)

    def explain(self, exchange: Exchange, error: Exception) -> Response:
        """Turn any exception into a response."""
        if isinstance(error, Unauthorized | Forbidden | TlsRequired | WrongCluster):
            self._note_refusal(exchange, error)
        if isinstance(error, BeyondCeiling):
            return self._envelope.error(exchange, error.with_limit(self._value_bytes_max()))
        if isinstance(error, DkvError):
            return self._envelope.error(exchange, error)
        if is_broken_invariant(error):
            _logger.critical("broken invariant", exc_info=error, extra={"request_id": exchange.request_id})
            self._on_fatal(error)
            return self._envelope.error(
                exchange, InternalError("This node detected a fatal internal error, and is stopping.")
            )
        if isinstance(error, ConnectionError):  # A client that has closed only its own side still reads this reply.
            return self._envelope.error(exchange, BadRequest("The connection was closed.", outcome=Outcome.UNKNOWN))
        if isinstance(error, TimeoutError):
            return self._envelope.error(exchange, Timeout("The request took too long."))
        return self._bug(exchange, error)

    def finish(self, exchange: Exchange, response: Response) -> Response:
        """Add CORS headers to the response, count it in the metrics, and log it if necessary.

        Slow requests, 5xx responses and large deletions are logged. If the node is stopping, the response is also
        marked to close its connection.
        """
        if self.admission.draining or self.admission.stops_announced:
            response.closes = True
        if exchange.reply_headers and response.status != 401:  # Without a token, nobody may learn of the members.
            response.head += exchange.reply_headers
        self._cors.add_headers(exchange, response)
        now = self._clock.now()
        duration_s = now - exchange.started - exchange.waited_s
        exchange.meter.observe(exchange.method, response.status, duration_s)
        command = exchange.command or command_of(exchange.method, exchange.target)
        if command is not NO_COMMAND and response.status != _REDIRECT and FORWARDED_BY not in exchange.headers:
            self._count_command(exchange, command, response, duration_s)
        if response.status >= 500 or duration_s > self._slow_request_s:
            self._complain(exchange, command, response, now)
        if response.status == 200 and _deletes_prefix(exchange):
            self._note_deletion(exchange, response, now)
        return response

    def _count_command(self, exchange: Exchange, command: CommandName, response: Response, duration_s: float) -> None:
        """Count a command at the node that its client has reached, so that the sum over all nodes has it once."""
        meter = self._command_meters.get(command)
        if meter is None:
            meter = self._command_meters[command] = self._metrics.command(command.name, command.kind)
        meter.observe(response.status, duration_s)
        if self._sampling.samples:
            self._sampling.add(exchange, command, response)

    def _note_deletion(self, exchange: Exchange, response: Response, now: float) -> None:
        """Log the deletion of a prefix, if it has removed many keys.

        The count is taken from the response, so that a node which has forwarded the request logs it too. Only that node
        knows the client's address.
        """
        try:
            deleted = msgspec.json.decode(response.body, type=DeletedBody).deleted
        except msgspec.DecodeError:  # Another program answered at the leader's address.
            return
        if deleted < LOGGED_DELETION_KEYS_MIN:
            return
        fields = _client_fields(exchange) | _deletion_fields(exchange)
        if node := exchange.headers.get(FORWARDED_BY):
            fields["forwarded_by"] = node[:64]
        self._complaints.note(
            now,
            logging.INFO,
            "prefix deleted",
            deleted=deleted,
            request_id=exchange.request_id,
            **fields,
        )

    def _note_refusal(self, exchange: Exchange, error: DkvError) -> None:
        self._complaints.note(
            self._clock.now(),
            logging.WARNING,
            f"request refused: {error.message}",
            code=error.code,
            route=exchange.meter.template,
            request_id=exchange.request_id,
            **_client_fields(exchange),
        )

    def _bug(self, exchange: Exchange, error: Exception) -> Response:
        self._errors.note(self._clock.now(), error, request_id=exchange.request_id, route=exchange.meter.template)
        message = "This node had an internal error; its log has the details under this request_id."
        response = self._envelope.error(exchange, InternalError(message))
        response.closes = True
        return response

    def _complain(self, exchange: Exchange, command: CommandName, response: Response, now: float) -> None:
        fields = _client_fields(exchange)
        if command is not NO_COMMAND:
            fields |= _command_fields(exchange, command)
        if _deletes_prefix(exchange):  # A deletion that has timed out may still take effect.
            fields |= _deletion_fields(exchange)
        self._complaints.note(
            now,
            logging.WARNING,
            "request failed" if response.status >= 500 else "slow request",
            route=exchange.meter.template,
            method=exchange.method,
            status=response.status,
            duration_s=round(now - exchange.started - exchange.waited_s, 4),
            request_id=exchange.request_id,
            **fields,
        )


def _deletes_prefix(exchange: Exchange) -> bool:
    return exchange.method == "DELETE" and exchange.meter.template == KEYS_TARGET


def _deletion_fields(exchange: Exchange) -> dict[str, Any]:
    return {"prefix": exchange.parameters.get("prefix"), "token": exchange.grant.name}


def _command_fields(exchange: Exchange, command: CommandName) -> dict[str, Any]:
    """The fields of a log line that say what a request was for.

    Of its first key they have only the folder, and only if more follows. The rest may be a secret, such as a session's.
    """
    fields = {"command": command.name}
    keys = keys_of(exchange)
    key = keys[0] if keys else exchange.parameters.get("prefix", "")
    folder = folder_of(key)
    if folder and folder != key:
        fields["folder"] = folder[:LOGGED_FOLDER_CHARS_MAX]
    return fields


def _client_fields(exchange: Exchange) -> dict[str, Any]:
    """The fields of a log line that say who has sent the request."""
    fields = {"client": exchange.client()}
    if address := exchange.forwarded_for():
        fields["forwarded_for"] = address
    if agent := exchange.headers.get(USER_AGENT):
        fields["client_name"] = decode_name(agent)
    return fields

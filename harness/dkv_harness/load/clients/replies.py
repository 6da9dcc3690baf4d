"""Parses a node's reply, and reduces a failed request to an error code. Pure.

The code is the reply's own ``code``, or one of the constants below if there was no reply. Failures are grouped by code,
because messages name keys and nodes, and would split one kind of failure into a thousand.
"""

from base64 import b64decode
from dataclasses import dataclass
from typing import Any

import msgspec

from dkv.errors import DkvError
from dkv_harness.generators.responses import Response
from dkv_harness.load.clients import open_files
from dkv_harness.results import fleet_rows
from dkv_harness.runtime.masking import masked_message

UNREACHABLE = "UNREACHABLE"
TIMEOUT = "TIMEOUT"
UNKNOWN_OUTCOME = "UNKNOWN_OUTCOME"
UNANSWERED = "UNANSWERED"
NO_FILES = "TOO_MANY_OPEN_FILES"
READ_METHODS = frozenset(("GET", "HEAD", "OPTIONS"))
CODE_CHARACTERS_MAX = 60
"""The maximum length of an error code that is derived from a locustfile's own failure message.

Locust's list of failures still shows the whole message.
"""
MESSAGE_CHARACTERS_MAX = 200
"""The maximum length of a failure's message. It is limited because a message may contain a whole reply."""
REFUSED = ("ConnectionRefusedError", "refused", "unreachable")
LATE = ("timed out", "timeout")


@dataclass(slots=True)
class Answer:
    """What a client has learned from one operation, besides its error code."""

    node: str = ""
    """The address of the node that has answered."""
    value: Any = None
    """What dkv's Python client returns for this operation."""
    rejection: str = ""
    """The error's message, if the request itself was at fault."""


def failure(status: int, body: bytes | None, error: BaseException | None, *, mutates: bool) -> str | None:
    """Return the error code of a request, or None if it succeeded.

    A 2xx status, KEY_NOT_FOUND and CAS_MISMATCH count as success. ``status`` is 0 if there was no reply.
    """
    if status == 0:
        return _no_reply(error, mutates)
    if 200 <= status < 300:
        return None
    code = document(body).get("code")
    if (status, code) in ((404, "KEY_NOT_FOUND"), (409, "CAS_MISMATCH")):
        return None
    return str(code) if code else f"HTTP_{status}"


def code_of(exception: object, response: Any) -> str:
    """Return the error code of any request that Locust counts as failed. It is never empty."""
    if isinstance(exception, str) or type(exception).__name__ in ("CatchResponseError", "Exception"):
        return masked_message(str(exception))[:CODE_CHARACTERS_MAX] or "FAILED"
    if open_files.MESSAGE in str(exception):
        return NO_FILES
    if isinstance(exception, DkvError):
        return str(exception.code)
    status = getattr(response, "status_code", None)
    return f"HTTP_{status}" if isinstance(status, int) and status >= 300 else type(exception).__name__


def message_of(exception: object, code: str) -> str:
    """Return the message of a failed request, with secrets masked and its length limited.

    Return "" if the message adds nothing to the error ``code``.
    """
    text = masked_message(str(exception)).strip().encode(errors="backslashreplace").decode()
    if text == code or code.startswith("HTTP_"):
        return ""
    return text if len(text) <= MESSAGE_CHARACTERS_MAX else f"{text[: MESSAGE_CHARACTERS_MAX - 1]}…"


def is_write(request_type: str, name: str) -> bool:
    """Whether a request in Locust's statistics counts as a write.

    The requests of dkv's own user classes are classified by name, and all others by their HTTP method.
    """
    if request_type == fleet_rows.METHOD:
        return name in fleet_rows.WRITES
    return name not in ("kv:get", "kv:scan", "kv:watch", "kv:event") and str(request_type).upper() not in READ_METHODS


def rejection_in(response: Response) -> str:
    """Return the node's message if it has rejected a request as wrong, or else ""."""
    return str(document(response.content).get("error", "")) if 400 <= response.status_code < 500 else ""


def value_in(response: Response, operation: str) -> Any:
    """Return what dkv's Python client would return for a get, a set or an incr with this reply, or None."""
    fields = document(response.content) if response.status_code == 200 else {}
    value = fields.get("revision" if operation == "set" else "val")
    if value is not None and fields.get("encoding") == "base64":
        data = b64decode(value)
        return data.decode() if fields.get("type") == "text" else data
    return int(value) if value is not None and operation == "incr" else value


def needs_base64(response: Response) -> bool:
    """Whether a get was refused because its value is bytes."""
    return response.status_code == 400 and "encoding" in document(response.content)


def found_nothing(response: Response) -> bool:
    """Return whether a successful read found nothing: the key is missing, or the scan's page is empty."""
    return response.status_code == 404 or response.content.startswith(b'{"items":[]')


def document(body: bytes | None) -> dict[str, Any]:
    """Decode a reply's body as a JSON object; {} if it is not one."""
    try:
        value = msgspec.json.decode(body or b"{}")
    except ValueError:
        return {}
    return value if isinstance(value, dict) else {}


def _no_reply(error: BaseException | None, mutates: bool) -> str:
    """Return the error code of a request that got no reply.

    The HTTP library wraps the original exception, so the message is searched as well as the type's name.
    """
    if open_files.MESSAGE in str(error):
        return NO_FILES
    message = f"{type(error).__name__} {error}".lower()
    if any(word.lower() in message for word in REFUSED):
        return UNREACHABLE
    if any(word in message for word in LATE):
        return TIMEOUT
    return UNKNOWN_OUTCOME if mutates else UNREACHABLE

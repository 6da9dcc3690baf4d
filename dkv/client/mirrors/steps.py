"""The steps that a mirror's state machine asks of its thread or task. A step ends with a result or a ``DkvError``."""

from collections.abc import Generator
from typing import Any, NamedTuple

from dkv.client.requests.calls import Call
from dkv.client.watches.watching import MirrorTerms


class Ask(NamedTuple):
    """Run a call. The result is the call's."""

    call: Call[Any]


class OpenWatch(NamedTuple):
    """Open the mirror's watch after ``token``, or from now on. The result is its ``Watching``."""

    token: str | None
    terms: MirrorTerms


class ReadWatch:
    """Wait for the watch's next changes or heartbeat. The result is ``Changes``."""


class Pause(NamedTuple):
    """Close the watch if it is open, and wait."""

    seconds: float


class ChangeClient:
    """Go on with a new client that has the same addresses, and that belongs to no cluster yet."""


Step = Ask | OpenWatch | ReadWatch | Pause | ChangeClient
type Steps[T] = Generator[Step, Any, T]

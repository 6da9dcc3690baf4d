"""``Service`` describes a user's own program, which the supervisor runs beside the nodes."""

from dataclasses import dataclass, field

READY_S = 60.0
"""The default timeout for a service to become ready. It is that of a node, and is enough for a JVM."""
PORT_VARIABLE = "PORT"


@dataclass(frozen=True, slots=True, kw_only=True)
class Service:
    """A service of a set-up file. ``command`` runs in a shell, in ``folder``.

    ``ready`` is the HTTP path that answers 2xx once the service is ready, or "" if it is ready as soon as it runs.
    """

    name: str
    command: str
    folder: str
    ready: str = ""
    ready_timeout_s: float = READY_S
    env: dict[str, str] = field(default_factory=dict)

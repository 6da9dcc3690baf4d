"""Defines the faults that can be injected between a user's application and the nodes.

The proxy in ``cluster.applications`` implements them.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial

from dkv_harness.cluster.definitions.arguments import APPLICATION, DELAY, SELECTOR, parse_duration
from dkv_harness.cluster.definitions.definition import Definition, Form, Interface

_ABSENT = {
    Interface.FIXTURE: "it is a method of `cluster.application(name)`",
    Interface.CHAOS: "chaos runs no application of the user's",
}
_DELAY = replace(DELAY, parse=partial(parse_duration, cut="app-cut"))
_WHERE = "APP is a name that was given to `dkv-harness app`. The default SELECTOR is all, which includes later nodes."


@dataclass(frozen=True, eq=False, kw_only=True)
class ApplicationFault(Definition):
    """A fault of one application's links to some nodes. ``heal`` ends it.

    ``label`` is what ``status`` shows: a template with ``{application}``, ``{nodes}`` and ``{delay}``.
    """

    label: str
    has_delay: bool = False
    ended_by: tuple[str, ...] = ("heal",)
    absent: Mapping[Interface, str] = field(default_factory=_ABSENT.copy)

    @property
    def forms(self) -> tuple[Form, ...]:
        delay = (_DELAY,) if self.has_delay else ()
        return (APPLICATION, *delay), (APPLICATION, SELECTOR, *delay)

    def read(self, words: Sequence[str]) -> tuple[str, str, float]:
        """Parse a fault command's arguments into (application name, node selector, delay). Raises UsageError."""
        application, *others = words
        delay_s = _DELAY.parse(others.pop()) if self.has_delay else 0.0
        return application, others[0] if others else "all", delay_s


CUT = ApplicationFault(
    "app-cut",
    "web",
    "Cut an application off from nodes.\n\n"
    f"Its connections hang. What either side has sent arrives after `heal`. {_WHERE}",
    label="{application} is cut off from {nodes}",
)
SLOW = ApplicationFault(
    "app-slow",
    "web leader 100ms",
    "Delay an application's links to nodes.\n\n"
    "A round trip grows by twice the DELAY. A new connection's handshake takes one more round trip, or two with TLS. "
    f"0ms or `heal` ends it. {_WHERE}",
    has_delay=True,
    label="{application}'s links to {nodes} are slower by {delay} each way",
)
RESET = ApplicationFault(
    "app-reset",
    "web",
    "Reset an application's connections to nodes.\n\n"
    f"The open ones are reset at once, and until `heal` each new one as soon as it sends. {_WHERE}",
    label="{application}'s connections to {nodes} are reset",
)
LOSE_REPLIES = ApplicationFault(
    "app-lose-replies",
    "web",
    "Let an application's requests take effect, but lose the replies.\n\n"
    f"A connection that has lost a reply stays silent, and `heal` resets it. {_WHERE}",
    label="{application} loses the replies of {nodes}",
)
APPLICATION_FAULTS = (CUT, SLOW, RESET, LOSE_REPLIES)

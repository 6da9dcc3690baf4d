"""What the testbed's commands ask of the proxy, through the supervisor, and what it answers."""

from __future__ import annotations

import msgspec

from dkv_harness.cluster.applications.faults import Fault

ANSWER_S = 25.0
"""The timeout for the proxy's answer. It takes milliseconds, unless the proxy is starting or has a burst of traffic."""


class Change(msgspec.Struct):
    """Ends the faults with the ids in ``end``, and begins those in ``begin``, in one step. An empty one only reads.

    ``application`` gets links if it has none yet.
    """

    application: str = ""
    begin: list[Fault] = []
    end: list[str] = []


class Outcome(msgspec.Struct):
    """The state after a ``Change``."""

    applications: list[str] = []
    addresses: dict[str, str] = {}
    """Those of the change's application, by the nodes' names."""
    active: list[Fault] = []
    ended: list[Fault] = []
    errors: list[str] = []
    """The replies that were withheld from the applications of the ended faults, since this was last reported."""
    refusal: str = ""
    """Why nothing was changed, if so."""

"""The requests that the testbed's commands send to the application proxy via the supervisor, and its replies."""

import msgspec

from dkv_harness.cluster.applications.faults import Fault

ANSWER_S = 25.0
"""The timeout for the proxy's answer. It takes milliseconds, unless the proxy is starting or has a burst of traffic."""


class Change(msgspec.Struct):
    """A request to the proxy: end the faults whose ids are in ``end``, and begin those in ``begin``, in one step.

    An empty request only reads the proxy's state. If ``application`` has no proxy ports yet, they are created.
    """

    application: str = ""
    begin: list[Fault] = []
    end: list[str] = []


class Outcome(msgspec.Struct):
    """The proxy's reply to a ``Change`` request: its state after the change."""

    applications: list[str] = []
    addresses: dict[str, str] = {}
    """The proxy addresses of the application that the request named, by node name."""
    active: list[Fault] = []
    ended: list[Fault] = []
    errors: list[str] = []
    """Error messages about node replies that the proxy did not forward, because they contained an unknown address.

    Errors are listed only for the applications whose faults this request has ended. Errors that were reported earlier
    are not repeated.
    """
    refusal: str = ""
    """The reason why the proxy refused the request and changed nothing, or "" if it accepted the request."""
    answered: dict[str, int] = {}
    """How many requests of each application the nodes have answered so far."""

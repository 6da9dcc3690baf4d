"""``LoadRecord`` holds the load that was requested for a test, and the load that was really generated. Pure.

A saved run stores it in the field ``load`` of ``result.json``. The module ``load.verdict.differences`` compares the
requested with the generated load.
"""

from enum import StrEnum

import msgspec

from dkv.notation import counted


class Ending(StrEnum):
    """What ended a test."""

    RUN_TIME = "run time"
    EVENTS = "list of events"
    SEARCH = "search for the limit"
    RATE_RAMP = "ramp of the rate"
    REQUESTS = "number of requests"
    SHAPE = "load shape"
    LOCUSTFILE = "locustfile"
    STOPPED = "stopped"
    """A signal, the Stop button, or the loss of the last worker."""
    ERROR = "error"
    """The load could not be generated, or the list of events was aborted. The verdict gives the reason."""


class LoadGenerator(StrEnum):
    """What sent a test's requests."""

    USERS = "Locust's users"
    LIGHT = "light"


class Asked(msgspec.Struct, frozen=True, kw_only=True):
    """The load that the flags, Locust's web UI and the locustfile requested. None means that a setting was
    not given.
    """

    users: int = 0
    """The number of users that Locust was most recently told to run. With a load shape, it is the highest
    such number.
    """
    spawn_rate_per_s: float | None = None
    run_time_s: float | None = None
    rate_per_s: float | None = None
    """The rate at the start, or the mean of a ramp. It is None in a closed loop."""
    is_rate_ramp: bool = False
    keys: int | None = None
    value_bytes: int = 0
    nodes: int | None = None
    shape: str = ""
    """The class name of the ``LoadTestShape``, or "--dkv-ramp"."""
    own_wait_time: tuple[str, ...] = ()
    """The classes derived from ``KvUser`` that have a ``wait_time`` of their own."""
    has_events: bool = False
    finds_limit: bool = False
    requests: int | None = None
    flags: tuple[str, ...] = ()
    """The names of dkv's flags that were given, and ``-u`` if it was given beside a load shape that ignores it."""


class Observed(msgspec.Struct, frozen=True, kw_only=True):
    """The load that the test really generated."""

    users: int = 0
    """The maximum number of Locust's users that ran at once. Users that dkv adds to keep a rate are not counted."""
    was_spawning: bool = False
    """Whether Locust never finished starting the users that were asked for."""
    stopped_users: int = 0
    """How many users had stopped by themselves well before the end."""
    users_in_on_start: int = 0
    """How many users had been in their ``on_start`` for long at the end."""
    measured_s: float = 0.0
    """The measured time, including any part that a reset of the statistics dropped."""
    elapsed_s: float = 0.0
    """The time that counted towards ``--run-time``. It is 0 if the test ended during its warm-up."""
    idle_s: float = 0.0
    """How long before the end the last user stopped by itself."""
    ending: Ending = Ending.RUN_TIME
    rate_per_s: float | None = None
    """The requests per second that an open loop sent."""
    keys: int | None = None
    """The number of keys in the store at the start.

    If the access token is not allowed to count all keys, it is the number of keys under dkv's prefix.
    """
    prefixed_keys: int | None = None
    """The keys under dkv's prefix at the start, if they were counted."""
    key_range: int = 0
    """The number of keys among which dkv's users chose."""
    is_preloaded: bool = False
    why_not_preloaded: str = ""
    """Why the keys were not preloaded. It is "" if they were, or if the test is not expected to preload them."""
    has_read_values: bool = False
    kv_classes: tuple[str, ...] = ()
    other_classes: tuple[str, ...] = ()
    """``kv_classes`` names the user classes that are derived from ``KvUser``, and ``other_classes`` names all
    others.
    """
    paced_classes: tuple[str, ...] = ()
    """The classes whose requests waited for dkv's schedule."""
    generator: LoadGenerator = LoadGenerator.USERS
    why_not_light: str = ""
    """Why a paced test has not used the light generator."""
    takes_workload: bool = True
    """Whether a class lets ``--dkv-workload`` and ``--dkv-read-share`` replace its tasks."""
    system: str = "dkv"
    is_testbed: bool = False
    nodes: int = 0
    active_faults: tuple[str, ...] = ()
    fleets: dict[str, str] = {}
    """The settings of each ``FleetUser`` class, by its name."""
    instances: int = 0
    """The maximum number of ``FleetUser`` instances that ran at once."""
    changes_per_s: float = 0.0
    """How many times per second the writers of all fleets together changed a feature flag."""

    @property
    def fleet(self) -> str:
        """The size and the rate of the test's fleets in words, or "" if it had none."""
        if not self.fleets:
            return ""
        changes = f"{self.changes_per_s:,.10g} change{'' if self.changes_per_s == 1 else 's'}"
        return f"a fleet of {counted(self.instances, 'instance')}, {changes} per second"


class LoadRecord(msgspec.Struct, frozen=True):
    asked: Asked = Asked()
    observed: Observed = Observed()

"""Defines the ``--dkv-…`` flags in Locust's parser, validates them, and turns them into a ``Plan``."""

import argparse
import math
from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from dkv.notation import TIMES, quoted, seconds_in
from dkv.runtime.memory import parse_size
from dkv_harness.experiment.event_driver import WINDOW_S
from dkv_harness.experiment.event_list import EVENTS_MAX, Event, check_repeatable, parse_events, parts_of, repeated
from dkv_harness.generators.schedule import RATE_PER_S_MAX, RATE_PER_S_MIN
from dkv_harness.load.counters.requirement import RATE, Term, parse_requirement
from dkv_harness.load.pacing import limit
from dkv_harness.load.pacing.stages import Stage, mean_level, parse_stages
from dkv_harness.workloads import ycsb

NODES = 3
"""The size of a cluster that the load test starts itself, unless ``--dkv-nodes`` says otherwise."""
KEYS = 10_000
NO_WORKLOAD = "none"
CLIENTS = AUTO, RAW, SYNC, ASYNC = "auto", "raw", "Client", "AsyncClient"
SPREAD = "spread"
USERS = "users"
EVENTS_RATE_PER_S = 500
"""The default request rate of a test with events.

It is a tenth of what a cluster on two cores can serve, and still gives one request every 2 ms.
"""
NEEDS_KV_USER = "--dkv-rate and --dkv-find-limit need a KvUser, an HttpUser or a FastHttpUser"
COMMAND_S = 1
"""About how long an event's command takes."""
EVENT_REQUESTS_MAX = 200_000
"""Once this many requests are logged, a running test starts to summarise them for its table of events.

That bounds the memory: evaluating this many requests at once takes 80 MB.
"""
TIMEOUT_S = 5.0
WORKER_AWAIT_S_MAX = 45.0
"""The maximum time for which a worker waits for answers at the end of a test.

Locust ends a worker that has not read a heartbeat for a minute.
"""
VALUE_BYTES = 100
RECORD_BYTES = 1_000
VALUE_BYTES_MAX = 64 * 1024 * 1024
"""VALUE_BYTES is the default size of a value. RECORD_BYTES is the default with ``--dkv-workload``: a YCSB record has
ten fields of 100 bytes.
"""
LIMITS: dict[str, tuple[float, float]] = {
    "dkv_nodes": (1, 15),
    "dkv_keys": (1, 100_000_000),
    "dkv_zipf": (0, 100),
    "dkv_think_time": (0, 86_400),
    "dkv_timeout": (0.001, 86_400),
    "dkv_step_time": (0.1, 86_400),
    "dkv_event_time": (0.5, 3_600),
    "dkv_repeat": (1, EVENTS_MAX),
    "dkv_requests": (1, 10**12),
}
"""Each flag's minimum and maximum. Higher values would exhaust the memory (keys) or mean waits of over a day."""
_MULTIPLES = {"k": 1_000, "M": 1_000_000}


class NeedsKvUser(ValueError):
    """Raised if a rate is requested, but no user class can send at a given rate.

    A Locust process that ``dkv-harness measure`` started then exits with EXIT_CODE.
    """

    EXIT_CODE = 78


class _Joined(argparse.Action):
    """An argparse action that joins the values of a repeated flag, with ``const`` as the separator, so none is lost."""

    def __call__(
        self, parser: Any, namespace: argparse.Namespace, value: Any, option_string: str | None = None
    ) -> None:
        before = getattr(namespace, self.dest, "")
        setattr(namespace, self.dest, f"{before}{self.const}{value}" if before and value else value)


class _GivenKeys(argparse.Action):
    """An argparse action that records that ``--dkv-keys`` was given, since the given value may equal the default."""

    def __call__(
        self, parser: Any, namespace: argparse.Namespace, value: Any, option_string: str | None = None
    ) -> None:
        namespace.dkv_keys = value
        namespace.dkv_keys_given = True


def are_keys_given(options: argparse.Namespace) -> bool:
    """Whether the user has explicitly chosen the number of keys (``--dkv-keys``).

    The argument parser records that in ``dkv_keys_given``. A script or Locust's web UI bypasses the parser, so there
    any value other than the default counts as chosen. When ``dkv-harness measure`` picks the number itself, it sets
    ``dkv_keys_given`` to false.
    """
    return bool(getattr(options, "dkv_keys_given", options.dkv_keys != KEYS))


def note_typed_keys(options: argparse.Namespace, typed: str) -> None:
    """Mark ``--dkv-keys`` as given if the text ``typed`` into Locust's web UI differs from the current value.

    The texts are compared, not the numbers. So typing ``10k`` counts as an edit even if the value was already 10000.
    """
    if typed != str(options.dkv_keys):
        options.dkv_keys_given = True


def given(options: argparse.Namespace) -> list[str]:
    """Return the names of dkv's flags that differ from their defaults, and ``--dkv-keys`` whenever it was given."""
    defaults = vars(completed(None))
    is_given = {name: getattr(options, name) != default for name, default in defaults.items()}
    is_given["dkv_require"] = bool(options.dkv_require.strip())
    is_given["dkv_keys"] = are_keys_given(options)
    return [f"--{name.replace('_', '-')}" for name in defaults if is_given[name]]


def parse_keys(text: str) -> int:
    """Parse a number of keys, such as ``5000``, ``10k`` or ``1M``. Raises ValueError."""
    digits = text.strip()
    multiple = _MULTIPLES.get(digits[-1:])
    with suppress(ValueError):
        return int(digits[:-1]) * multiple if multiple else int(digits)
    raise ValueError(f"{quoted(text)} is not a number of keys, such as 5000, 100k or 1M")


def _keys(text: str) -> int:
    try:
        return parse_keys(text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from None


def _one_line(events: str) -> str:
    """Convert a list of events to one line without comments.

    A comment or line end would affect a list that is appended to this one, and the web UI's field has only one line.
    """
    return ("; ".join(parts_of(events)) or ";") if {"#", "\n"} & set(events) else events


def add_flags(parser: Any) -> None:
    """Add dkv's flags to Locust's parser.

    Locust's web UI labels a flag with its name and its help text, so the help is short and does not repeat the name.
    The fields have the order of the flags, so the commonest come first.
    """
    group = parser.add_argument_group("dkv")

    def add(flag: str, help_text: str, *, on_page: bool = True, **how: Any) -> None:
        action = group.add_argument(flag, help=help_text, **how)
        # Only Locust's parser takes these as arguments; a plain parser's group does not.
        action.include_in_web_ui = on_page
        action.env_var = "LOCUST_" + action.dest.upper()

    events = "churn, slow, all, busy, or commands such as 'kill leader; start all'; on the command line also @FILE"
    add("--dkv-events", events, default="", metavar="LIST", type=_one_line, action=_Joined, const="; ")
    add(
        "--dkv-rate",
        "requests (or a fleet's changes) per second, or a ramp such as 30s:1000,1m:1000",
        default="",
        metavar="N",
    )
    add(
        "--dkv-require", "such as p99<20ms,failures=0,rate>2000", default="", metavar="TERMS", action=_Joined, const=","
    )
    add("--dkv-run-dir", "of dkv-harness (default: $DKV_RUN_DIR, else .dkv)", on_page=False, default="")
    add("--dkv-system", "another store: etcd, redis, …, or package.module:Class", on_page=False, default="dkv")
    add("--dkv-nodes", "start this many temporary nodes if there is no cluster", on_page=False, type=int)
    setup = "start a temporary cluster and your services from this TOML file, which runs commands"
    add("--dkv-setup", setup, on_page=False, default="", metavar="FILE")
    add("--dkv-out", "keep the run and its plots in this directory", default="", metavar="DIR")
    ramp = "in place of -u and -r: 30s:100,2m:100,10s:0 rises to 100 users in 30 s, holds them, and falls to none"
    add("--dkv-ramp", ramp, on_page=False, default="", metavar="TIME:USERS,…")
    add("--dkv-requests", "end the test after this many requests", on_page=False, type=int, metavar="N")
    generator = "users sends every request from a Locust user (auto: a plain test uses the light generator)"
    add("--dkv-generator", generator, on_page=False, default=AUTO, choices=(AUTO, USERS))
    add("--dkv-event-time", "seconds to measure after each event", type=_seconds, default=WINDOW_S)
    add(
        "--dkv-repeat",
        "times to run the list of events, for each stall's distribution",
        type=int,
        default=1,
        metavar="N",
    )
    client = "Client or AsyncClient of dkv, or raw answers (auto: Client with events, else raw)"
    add("--dkv-client", client, default=AUTO, choices=CLIENTS)
    workloads = (NO_WORKLOAD, *ycsb.WORKLOADS)
    add(
        "--dkv-workload",
        "a workload to run in place of the users' own mix",
        type=_workload,
        default=NO_WORKLOAD,
        choices=workloads,
    )
    add("--dkv-read-share", "the share of gets, from 0 to 1; the rest are sets", default="", metavar="SHARE")
    add("--dkv-keys", "the number of keys, such as 5000 or 1M", type=_keys, default=KEYS, action=_GivenKeys)
    add("--dkv-zipf", "skew of the keys; 0 is uniform", type=float, default=ycsb.THETA)
    size = f"bytes, or such as 1KB (default: {VALUE_BYTES}; of a workload {RECORD_BYTES})"
    add("--dkv-value-size", size, default="", metavar="SIZE")
    add("--dkv-level", "of reads", default="linearizable", choices=("linearizable", "weak", "none", "strong"))
    add(
        "--dkv-reads",
        "auto reads from followers when the leader is busy; spread asks all nodes",
        default=AUTO,
        choices=(AUTO, SPREAD),
    )
    add("--dkv-think-time", "seconds between a user's requests", type=_seconds, default=0.02)
    add("--dkv-timeout", "seconds that a user waits for a reply", type=_seconds, default=TIMEOUT_S)
    add("--dkv-find-limit", "find the highest throughput that meets the requirement", action="store_true")
    add("--dkv-step-time", "seconds at each rate, to find the limit", type=_seconds, default=5.0)


def _seconds(text: str) -> float:
    if math.isnan(seconds := seconds_in(text)):
        raise argparse.ArgumentTypeError(f"{quoted(text)} is not a time, which is written as {TIMES}")
    return seconds


def _workload(text: str) -> str:
    """Normalise a workload's name: ``A`` becomes ``ycsb-a``."""
    return f"ycsb-{text.lower()}" if len(text) == 1 else text.lower()


def completed(options: argparse.Namespace | None) -> argparse.Namespace:
    """Add the default of each missing flag to ``options``, and return it. A script that runs Locust may pass None."""
    parser = argparse.ArgumentParser()
    add_flags(parser)
    defaults = parser.parse_args([])
    if options is None:
        return defaults
    for name, value in vars(defaults).items():
        vars(options).setdefault(name, value)
    return options


@dataclass(frozen=True, slots=True)
class Plan:
    """What the flags ask of a test, beyond running its users.

    ``rate_per_s`` is None for a closed loop. Otherwise it is the fixed rate, the mean rate of a ramp, or the first rate
    of a search for the limit. ``terms`` are those of ``--dkv-require``.
    """

    rate_per_s: float | None = None
    terms: tuple[Term, ...] = ()
    finds_limit: bool = False
    workload: ycsb.Workload | None = None
    value_bytes: int = VALUE_BYTES
    events: tuple[Event, ...] = ()
    client: str = RAW
    read_share: float | None = None
    """The fraction of requests that are gets, the rest being sets.

    If it is set, this mix replaces the users' own tasks. With None, the users keep their tasks.
    """
    level: str = "linearizable"
    has_our_users: bool = True
    await_s: float = TIMEOUT_S
    """How long a test waits at its end for the open requests of dkv's user classes."""
    has_fleet: bool = False
    changes_per_s: float | None = None
    """The changes per second of a fleet's writer, or None. ``--dkv-rate`` sets it if no ``KvUser`` runs in the test."""
    repeat: int = 1
    """How many times the list ``events`` runs."""
    requests: int | None = None
    """The number of requests after which the test ends."""

    @property
    def paces_application(self) -> bool:
        """Whether the rate is that of an application's HTTP users, because the test has no ``KvUser``."""
        return bool(self.rate_per_s) and not self.has_our_users

    @property
    def schedule(self) -> tuple[Event, ...]:
        """The events in the order in which they run, with all repetitions."""
        return repeated(self.events, self.repeat)

    @property
    def is_closed_loop(self) -> bool:
        """Whether the test is a closed loop, in which users send fewer requests while the store is slow.

        A test with a fleet is not a closed loop, because the fleet's writer keeps to its schedule.
        """
        return not self.rate_per_s and not self.has_fleet

    def awaits(self, name: str) -> bool:
        """Whether requests of this name get ``await_s`` to be answered: those of dkv's users, and paced ones."""
        return self.paces_application or (self.has_our_users and name.startswith("kv:"))

    @property
    def listed(self) -> str:
        """The events as text, with files and named lists spelled out."""
        return "; ".join(map(str, self.events))


def plan_of(
    options: argparse.Namespace,
    *,
    can_pace: bool = True,
    has_http_users: bool = False,
    has_fleet: bool = False,
    listed: str | None = None,
    services: Collection[str] = (),
) -> Plan:
    """Build a ``Plan`` from the flags. Raises ValueError if a flag is invalid, or if flags conflict.

    ``can_pace`` says that some user class is a ``KvUser``. Without one, a rate that a flag asks for applies to the
    application's users, if it ``has_http_users``. A worker passes the events as text in ``listed``, which overrides
    ``--dkv-events``. That flag may name files that exist only on the master's machine. Events may name ``services``.
    """
    for name, (least, most) in LIMITS.items():
        if (value := getattr(options, name)) is not None and not least <= value <= most:
            raise ValueError(f"--{name.replace('_', '-')} {value}: expected a number from {least:g} to {most:.15g}")
    rate_per_s, stages = parse_rate(options.dkv_rate)
    required = options.dkv_require.strip()
    terms = parse_requirement(required) if required else ()
    events = _events(options.dkv_events if listed is None else listed, options, terms, services)
    _check_repeat(events, options.dkv_repeat)
    if options.dkv_requests and (events or options.dkv_find_limit):
        raise ValueError(
            "--dkv-requests: a test with --dkv-events or --dkv-find-limit ends by itself: leave out one of the two"
        )
    changes_per_s = None
    if has_fleet and not can_pace:
        if stages:
            raise ValueError("--dkv-rate: a fleet's writer keeps one rate, so give a number and no ramp")
        changes_per_s = rate_per_s
        rate_per_s = None
    paces_application = has_http_users and not has_fleet
    if not (can_pace or paces_application) and (rate_per_s or options.dkv_find_limit):
        raise NeedsKvUser(
            f"{NEEDS_KV_USER}, since other user classes pace themselves: set their load with -u and wait_time"
        )
    if events and can_pace:
        rate_per_s = rate_per_s or EVENTS_RATE_PER_S
    if options.dkv_find_limit:
        if stages:
            raise ValueError(
                "--dkv-find-limit chooses the rates itself: --dkv-rate may set the starting rate, but no ramp"
            )
        rate_per_s = math.ceil(rate_per_s or (limit.FIRST_PER_S if can_pace else limit.APPLICATION_FIRST_PER_S))
        if all(term.measure == RATE for term in terms):
            terms += parse_requirement(limit.USUAL_REQUIREMENT)
    if rate_per_s and options.dkv_ramp:
        raise ValueError(
            "--dkv-ramp changes the number of users, which has no effect at a fixed rate: leave out one of the two. "
            "To ramp the rate, write --dkv-rate 30s:1000,1m:1000"
        )
    workload = _chosen_workload(options)
    value_bytes = _value_bytes(str(options.dkv_value_size).strip() or str(RECORD_BYTES if workload else VALUE_BYTES))
    return Plan(
        rate_per_s=rate_per_s,
        terms=terms,
        finds_limit=options.dkv_find_limit,
        workload=workload,
        value_bytes=value_bytes,
        events=events,
        client=_client(options, events),
        read_share=_read_share(options),
        level=options.dkv_level,
        has_our_users=can_pace,
        await_s=_await_s(options),
        has_fleet=has_fleet,
        changes_per_s=changes_per_s,
        repeat=options.dkv_repeat,
        requests=options.dkv_requests,
    )


def _await_s(options: argparse.Namespace) -> float:
    timeout_s: float = options.dkv_timeout
    has_workers = getattr(options, "master", False) or getattr(options, "worker", False)
    return min(timeout_s, WORKER_AWAIT_S_MAX) if has_workers else timeout_s


def parse_read_share(text: str) -> float:
    """Parse a share such as ``0.9`` or ``90%``. Raises ValueError."""
    with suppress(ValueError):
        share = float(text.removesuffix("%"))
        if text.endswith("%"):
            share /= 100
        if 0 <= share <= 1:
            return share
    raise ValueError(f"--dkv-read-share {text}: expected a fraction from 0 to 1, such as 0.9 or 90%")


def _read_share(options: argparse.Namespace) -> float | None:
    text = str(options.dkv_read_share).strip()
    if not text:
        return None
    if options.dkv_workload != NO_WORKLOAD or _has_tags(options):
        raise ValueError(
            "--dkv-read-share, --dkv-workload and tags each choose the mix of requests: give only one of them"
        )
    return parse_read_share(text)


def _has_tags(options: argparse.Namespace) -> bool:
    return bool(getattr(options, "tags", None) or getattr(options, "exclude_tags", None))


def _client(options: argparse.Namespace, events: tuple[Event, ...]) -> str:
    if options.dkv_client not in CLIENTS:
        raise ValueError(f"--dkv-client {options.dkv_client}: expected one of {', '.join(CLIENTS)}")
    if options.dkv_client == AUTO:
        return SYNC if events and options.dkv_system == "dkv" else RAW
    if options.dkv_system != "dkv":
        raise ValueError("--dkv-client is for dkv: another system is reached through its adapter")
    return str(options.dkv_client)


def _events(
    listed: str, options: argparse.Namespace, terms: tuple[Term, ...], services: Collection[str]
) -> tuple[Event, ...]:
    try:
        events = parse_events(listed, services) if listed.strip() else ()
    except ValueError as error:
        raise ValueError(f"--dkv-events: {error}") from error
    if beyond := [term.text for term in terms if (term.event or 0) > len(events)]:
        raise ValueError(
            f"--dkv-require: {beyond[0]!r} refers to an event that --dkv-events does not list: add the event, or "
            "remove this condition"
        )
    if options.dkv_find_limit and (of_events := [term.text for term in terms if term.event is not None]):
        raise ValueError(
            f"--dkv-require: {of_events[0]!r} is a condition on the faults of --dkv-events, which cannot be combined "
            "with --dkv-find-limit: remove the condition or --dkv-find-limit"
        )
    if not events:
        return ()
    if options.dkv_find_limit or options.dkv_ramp or ":" in str(options.dkv_rate):
        raise ValueError(
            "--dkv-events needs the same rate before and after each event: leave out the ramp or --dkv-find-limit"
        )
    return events


def _check_repeat(events: tuple[Event, ...], count: int) -> None:
    if count == 1:
        return
    if not events:
        raise ValueError(
            "--dkv-repeat repeats a list of events: add one, such as --dkv-events 'kill leader; start all'"
        )
    try:
        check_repeatable(events, count)
    except ValueError as error:
        raise ValueError(f"--dkv-repeat {count}: {error}") from error


def check_run_time(plan: Plan, window_s: float, run_time_s: float | None) -> None:
    """Raise ValueError if the run time would end the test before the last repetition of its events."""
    if plan.repeat > 1 and run_time_s and (needed_s := window_s + planned_s(plan.schedule, window_s)) > run_time_s:
        raise ValueError(
            f"--dkv-repeat {plan.repeat} takes about {needed_s:,.0f} s, and -t ends the test after {run_time_s:,g} s: "
            "leave out -t, since the test ends with its last event"
        )


def planned_s(events: tuple[Event, ...], window_s: float) -> float:
    """Return about how long these events and their windows take."""
    return max(event.at_s or 0 for event in events) + (window_s + COMMAND_S) * len(events)


def _value_bytes(text: str) -> int:
    """Parse ``--dkv-value-size``. The flag is a string, because its field in Locust's web UI may be empty."""
    try:
        size_bytes: int | None = int(text)
    except ValueError:
        size_bytes = parse_size(text)
    if size_bytes is None or not 0 <= size_bytes <= VALUE_BYTES_MAX:
        raise ValueError(
            f"--dkv-value-size {text}: expected a number from 0 to {VALUE_BYTES_MAX}, or a size such as 1KB"
        )
    return size_bytes


def parse_rate(value: object) -> tuple[float | None, tuple[Stage, ...]]:
    """Parse ``--dkv-rate`` into its mean rate (None if empty) and, for a ramp, its stages. Raises ValueError."""
    if not (text := str(value).strip()):
        return None, ()
    if ":" in text:
        stages = parse_stages(text, "--dkv-rate", "RATE")
        return mean_level(stages), tuple(stages)
    try:
        rate_per_s = float(text)
    except ValueError:
        rate_per_s = math.nan
    if not RATE_PER_S_MIN <= rate_per_s <= RATE_PER_S_MAX:
        raise ValueError(f"--dkv-rate {text}: expected requests per second from {RATE_PER_S_MIN} to {RATE_PER_S_MAX}")
    return rate_per_s, ()


def _chosen_workload(options: argparse.Namespace) -> ycsb.Workload | None:
    if options.dkv_workload == NO_WORKLOAD:
        return None
    if options.dkv_workload not in ycsb.WORKLOADS:
        raise ValueError(f"--dkv-workload {options.dkv_workload}: expected one of {', '.join(ycsb.WORKLOADS)}")
    if _has_tags(options):
        raise ValueError("--dkv-workload sets the mix of requests, so tags have no effect: leave out one of the two")
    return ycsb.WORKLOADS[options.dkv_workload]

"""Builds Locust's command-line arguments for the two kinds of run of ``measure``.

One kind searches for the throughput limit, and the other is a measurement round. The user's arguments after ``--`` are
passed to every run unchanged. The options that ``measure`` sets come after them, and so take precedence. A search
chooses its own rates and duration, and has no events. All runs use one load generator, so that their results compare.
"""

import argparse
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import msgspec

from dkv.notation import seconds_in
from dkv_harness import load
from dkv_harness.cluster.configuration.spec import DKV
from dkv_harness.errors import UsageError
from dkv_harness.load.clients import records
from dkv_harness.load.counters.requirement import RATE, Term
from dkv_harness.load.options import flags
from dkv_harness.measure.factors import KEYS_FLAG, RATE_FLAG, USERS_FLAG, Variant

USERS_FILE = Path(load.__file__).with_name("dkv_users.py")
FLAGS_FILE = Path(load.__file__).with_name("dkv_measure.py")
ROUND_S = 10
"""The default duration of a measurement round.

At 500 requests per second, a round then has 50 requests that are slower than its p99.
"""
SEARCH_STEPS = 8
"""About how many steps a search takes."""
SERVICE_STEPS = 3
"""About how many more it takes for a service, because it begins at a lower rate."""
RESERVED = (
    *("dkv_out", "dkv_run_dir", "dkv_setup", "dkv_find_limit", "dkv_nodes", "dkv_system"),
    *("master", "worker", "headful"),
)
"""The Locust options that the user must not set, because ``measure`` controls the cluster, run mode and output."""
ONLY_TYPED = ("locustfile", "host", "run_time", "dkv_rate")
"""The options that apply only if they are given after ``--`` on the command line.

In ``locust.conf`` they are ignored, because there they describe a project's usual test and not this measurement.
"""
PER_RUN = ("run_time", "dkv_rate", "dkv_require")
"""The options that differ between a search and a round."""
OF_WORKERS = ("processes", "master_bind_host", "master_bind_port", "master_host", "master_port")
OUTPUT_FILES = {"csv_prefix": "--csv", "html_file": "--html", "json_file": "--json-file", "logfile": "--logfile"}
OUTPUT_FOLDER = "locust"
"""The subfolder of a run for Locust's own output files.

In the same folder as dkv's files, ``--html report.html`` would overwrite dkv's report.
"""


class Settings(msgspec.Struct, frozen=True):
    """The Locust options that the user has set, by name.

    ``typed`` has those from the command line after ``--``. ``configured`` has those from Locust's configuration files
    and environment variables.
    """

    typed: dict[str, Any] = {}
    configured: dict[str, Any] = {}
    unknown: list[str] = []
    is_for_fleet: bool = False
    """Whether the users are ``FleetUser`` instances.

    The rate is then that of the fleet's writer, and the number of users is the size of the fleet.
    """


def locustfiles(words: Sequence[str]) -> str:
    """Return the value for Locust's ``-f``: the user's locustfiles or else dkv's, followed by the file with dkv's
    flags.

    Like Locust, this parses ``-f`` on its own, before the other flags are defined.
    """
    parser = argparse.ArgumentParser(add_help=False)
    parser.add_argument("-f", "--locustfile", nargs="?")
    return f"{parser.parse_known_args(words)[0].locustfile or USERS_FILE},{FLAGS_FILE}"


class LocustWords:
    """Builds Locust's command-line arguments for each run of ``measure``.

    The constructor raises UsageError for settings that the load test of any configuration would refuse.
    """

    def __init__(self, words: Sequence[str], settings: Settings, variants: Sequence[Variant]) -> None:
        typed = settings.typed
        decided = [*RESERVED, *_options_of(variants[0])]
        if taken := [name for name in decided if name in typed]:
            raise UsageError(f"{_flag_of(taken[0])} is set by `measure` and its options: leave it out after --")
        if typed.get("host") and "locustfile" not in typed:
            raise UsageError(
                "`measure` starts its own clusters, so --host cannot name one. Leave it out, unless your own "
                "locustfile (-f) needs it to reach your application"
            )
        self._words = list(words)
        self.is_for_fleet = settings.is_for_fleet
        self._overridden = [name for name in settings.configured if name in (*decided, *ONLY_TYPED)]
        self._given = {name: value for name, value in settings.configured.items() if name not in self._overridden}
        self._given |= typed

        value_bytes = 0
        self.preload_s: dict[str, float] = {}
        """The estimated time for preloading the keys, for each configuration by its title."""
        for variant in variants:
            options, self._plan = _planned(self._given | _options_of(variant), variant.setup.service_names)
            value_bytes = max(value_bytes, self._plan.value_bytes)
            keys = options.dkv_keys if flags.are_keys_given(options) else 0
            self.preload_s[variant.title] = keys / max(1, records.fillable_keys(self._plan.value_bytes))
        self.keys: int = options.dkv_keys
        """The number of keys. By default it is the same for all configurations, and small enough to preload quickly."""
        are_keys_given = "dkv_keys" in self._given or KEYS_FLAG in variants[0].load_flags
        has_own_users = Path(self._given.get("locustfile", USERS_FILE)).resolve() != USERS_FILE.resolve()
        if not are_keys_given and records.fillable_keys(value_bytes) < self.keys:
            self.keys = max(1, records.fillable_keys(value_bytes))
            self._words.append(f"--dkv-keys={self.keys}")
            if has_own_users:  # They get a preload only for a number that the user has given.
                self._words.append("--dkv-unset=dkv_keys_given")

        # A search has no events, so it would be plain even if the rounds are not.
        if self._plan.client != flags.RAW or any(variant.spec.system != DKV for variant in variants):
            self._words.append(f"--dkv-generator={flags.USERS}")

        self._has_services = bool(variants[0].setup.services)
        if not (variants[0].setup.path or RATE_FLAG in variants[0].load_flags):
            self._words.append("--dkv-own-pace")

        self.rate_per_s, ramp = flags.parse_rate(typed.get("dkv_rate", ""))
        if ramp:
            raise UsageError("`measure` compares latencies at one rate: give --dkv-rate a number, and no ramp")
        self._is_closed_loop = USERS_FLAG in variants[0].load_flags
        if self._is_closed_loop and not self.is_for_fleet:
            self._check_closed_loop(options)
        self.search_steps = SEARCH_STEPS + (SERVICE_STEPS if self._has_services else 0)
        self.step_s: float = options.dkv_step_time + 1
        self.round_s = self._round_s(options.dkv_event_time)
        """``step_s`` and ``round_s`` are the approximate durations of the load in one search step and in one round."""

    def _check_closed_loop(self, options: argparse.Namespace) -> None:
        if options.dkv_rate or options.dkv_ramp:
            raise UsageError(
                "a fixed number of users (a closed loop) cannot be combined with a rate or a ramp: leave out one"
            )
        if self._plan.events and "locustfile" not in self._given:
            raise UsageError("--dkv-events needs a fixed request rate: use `rate` in place of `users`")

    def _round_s(self, event_s: float) -> float:
        events = self._plan.schedule
        events_s = flags.planned_s(events, event_s) if events else 0
        if "run_time" not in self._given:
            return event_s + events_s if events else ROUND_S
        round_s = seconds_in(str(self._given["run_time"]))
        if not round_s >= 2:  # The chart and the samples have only whole seconds of the clock.
            raise UsageError(f"after --: -t takes a time of 2s or more, not {self._given['run_time']!r}")
        if round_s <= events_s:
            raise UsageError(
                f"after --: -t {round_s:g}s is too short for the events of --dkv-events: raise it, or leave it out so "
                "that each round lasts until the events are over"
            )
        return round_s

    @property
    def terms(self) -> Sequence[Term]:
        """The requirement of ``--dkv-require``, if one is given."""
        return self._plan.terms

    @property
    def allows_workers(self) -> bool:
        """Whether ``measure`` may start Locust worker processes.

        It may not if the user has set any worker option. Nor may it if the user's own locustfile runs without a fixed
        rate, as a ``FleetUser`` fleet, or against services. Such a file may rely on global variables, which workers do
        not share, and services need the free cores.
        """
        needs_one_process = self._is_closed_loop or self.is_for_fleet or self._has_services
        return not (needs_one_process and "locustfile" in self._given) and self._given.keys().isdisjoint(OF_WORKERS)

    def notices(self) -> Iterator[str]:
        """Yield a message for each of the user's settings that ``measure`` ignores or changes."""
        for name in self._overridden:
            advice = "`measure` reads it only after --" if name in ONLY_TYPED else "`measure` decides it"
            yield f"{_flag_of(name)} from Locust's configuration (locust.conf, LOCUST_*) is overridden: {advice}"
        if outputs := [flag for name, flag in OUTPUT_FILES.items() if self._given.get(name)]:
            yield f"each run keeps its files of {' and '.join(outputs)} in its own folder, under {OUTPUT_FOLDER}/"

    def for_search(self, variant: Variant, folder: Path) -> list[str]:
        words = [*self._common(variant, folder, "dkv_events", "dkv_repeat", "dkv_requests"), "--dkv-find-limit"]
        return words + [f"--dkv-require={term.text}" for term in self._plan.terms if term.event is None]

    def for_round(self, variant: Variant, folder: Path, rate_per_s: float | None, *, has_limit: bool) -> list[str]:
        """Return Locust's arguments for one measurement round of ``variant``.

        ``rate_per_s`` is the rate of all variants, if they share one. ``has_limit`` says that a search for the limit
        was run before.
        """
        words = self._common(variant, folder, *(["dkv_step_time"] if has_limit else []))
        if "run_time" in self._given or not self._plan.events:
            words.append(f"--run-time={self.round_s:.0f}s")
        if self.is_for_fleet:
            rate_per_s = self.rate_per_s
        if rate_per_s:
            words.append(f"{RATE_FLAG}={rate_per_s:g}")
        if users := variant.load_flags.get(USERS_FLAG):
            words += self._for_closed_loop(users)
        for term in self._plan.terms:
            is_about_limit = has_limit and term.measure == RATE and term.event is None
            if not is_about_limit:
                words.append(f"--dkv-require={term.text}")
        return words

    def _for_closed_loop(self, users: int) -> Iterator[str]:
        """Yield the flags that make the number of users equal to the concurrency.

        They start all users at once, and make dkv's user classes send without pauses.
        """
        if "spawn_rate" not in self._given:
            yield f"--spawn-rate={users}"
        if "dkv_think_time" not in self._given and "locustfile" not in self._given and not self.is_for_fleet:
            yield "--dkv-think-time=0"

    def _common(self, variant: Variant, folder: Path, *also_unset: str) -> list[str]:
        words = [*self._words]
        if unset := [*self._overridden, *(name for name in (*PER_RUN, *also_unset) if name in self._given)]:
            words.append(f"--dkv-unset={','.join(unset)}")
        words += ["-f", locustfiles(self._words)]
        words += [f"{flag}={value}" for flag, value in variant.load_flags.items()]
        for name, flag in OUTPUT_FILES.items():
            if path := self._given.get(name):
                words.append(f"{flag}={folder / OUTPUT_FOLDER / Path(path).name}")
        return words


def _planned(given: Mapping[str, Any], services: Sequence[str]) -> tuple[argparse.Namespace, flags.Plan]:
    options = flags.completed(argparse.Namespace(**given))
    try:
        return options, flags.plan_of(options, services=services)
    except ValueError as error:
        raise UsageError(f"in Locust's options: {error}") from None


def _options_of(variant: Variant) -> dict[str, Any]:
    return {_name_of(flag): value for flag, value in variant.load_flags.items()}


def _name_of(flag: str) -> str:
    return "num_users" if flag == USERS_FLAG else flag.removeprefix("--").replace("-", "_")


def _flag_of(name: str) -> str:
    return USERS_FLAG if name == "num_users" else f"--{name.replace('_', '-')}"

"""Turns the words after ``--`` into Locust's arguments for the two kinds of run: a search for the limit, and a round.

Most words go to both. A search chooses its own rates and length, and has no events.
The host and the length are given even if there is none, or else Locust would take those of a ``locust.conf``.
"""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from pathlib import Path
from typing import NoReturn

from dkv.notation import seconds_in
from dkv_harness import load
from dkv_harness.curve.factors import Variant
from dkv_harness.errors import UsageError
from dkv_harness.load.clients import records
from dkv_harness.load.measurements.requirement import RATE
from dkv_harness.load.options import flags

USERS_FILE = Path(load.__file__).with_name("dkv_users.py")
FLAGS_FILE = Path(load.__file__).with_name("dkv_flags.py")
ROUND_TIME = "10s"
"""The default length of a round. At 500 requests a second, 50 of them lie beyond its p99."""
UNTIMED = "0"
SEARCH_STEPS = 8
"""About how many steps a search takes."""
RESERVED = ("--dkv-out", "--dkv-run-dir", "--dkv-find-limit", "--dkv-nodes", "--dkv-system", "--master", "--worker")
"""The flags that would take the cluster, the kind of run or its files out of the hands of ``measure``."""


class _Parser(argparse.ArgumentParser):
    def __init__(self) -> None:
        super().__init__(add_help=False, allow_abbrev=False)

    def error(self, message: str) -> NoReturn:
        raise UsageError(f"after --: {message}")


class LocustWords:
    """The user's words for Locust. Raises UsageError for those that the load test of any variant would refuse."""

    def __init__(self, words: Sequence[str], variants: Sequence[Variant]) -> None:
        named = {word.partition("=")[0] for word in words}
        if taken := sorted(named & {*RESERVED, *variants[0].load_flags}):
            raise UsageError(f"{taken[0]} is decided by `measure` and its options: leave it out after --")
        own, self._common = _parser_of_own().parse_known_args(words)
        if own.host and not own.locustfile:
            raise UsageError("`measure` loads clusters of its own: --host is only for the application of your -f file")
        self._common += ["-f", f"{own.locustfile},{FLAGS_FILE}" if own.locustfile else str(USERS_FILE)]
        self._common.append(f"--host={own.host or ''}")

        value_bytes = 0
        for variant in variants:
            options, self._plan = _planned([*words, *_words_of(variant)])
            value_bytes = max(value_bytes, self._plan.value_bytes)
        self.keys: int = options.dkv_keys
        """The number of keys. By default it is the same for all variants, and small enough for a quick fill."""
        if "--dkv-keys" not in named and records.fillable_keys(value_bytes) < self.keys:
            self.keys = max(1, records.fillable_keys(value_bytes))
            self._common += ["--dkv-keys", str(self.keys)]

        self.rate_per_s, ramp = flags.parse_rate(options.dkv_rate)
        if ramp:
            raise UsageError("`measure` compares latencies at one rate: give --dkv-rate a number, and no ramp")
        events = self._plan.events
        self._run_time: str = own.run_time or ("" if events else ROUND_TIME)
        self.search_s: float = SEARCH_STEPS * (options.dkv_step_time + 1)
        self.round_s: float = seconds_in(self._run_time)
        """``search_s`` and ``round_s`` are about how long each kind of run makes load."""
        if not self._run_time:
            self.round_s = options.dkv_event_time + flags.planned_s(events, options.dkv_event_time)
        if not self.round_s >= 2:  # Only whole seconds of the clock are kept.
            raise UsageError(f"after --: -t takes a time of 2s or more, not {self._run_time!r}")
        if events and self.round_s <= flags.planned_s(events, options.dkv_event_time):
            raise UsageError(f"after --: -t {self._run_time} is too short for the events; without -t they end a round")

    def for_listing(self) -> list[str]:
        """Return the arguments with which Locust only reads its flags and files."""
        return [*self._common, *self._timed(), "--list"]

    def for_search(self, variant: Variant) -> list[str]:
        words = [*self._common, *_words_of(variant), "-t", UNTIMED, "--dkv-find-limit"]
        for term in self._plan.terms:
            if term.event is None:
                words += ["--dkv-require", term.text]
        return words

    def for_round(self, variant: Variant, rate_per_s: float | None) -> list[str]:
        """Without ``rate_per_s``, the users keep their own pace."""
        words = [*self._common, *_words_of(variant), *self._timed()]
        if rate_per_s:
            words += ["--dkv-rate", f"{rate_per_s:g}"]
        if self._plan.events:
            words += ["--dkv-events", self._plan.listed]
        for term in self._plan.terms:
            is_about_limit = rate_per_s and term.measure == RATE and term.event is None
            if not is_about_limit:
                words += ["--dkv-require", term.text]
        return words

    def _timed(self) -> list[str]:
        return ["-t", self._run_time or UNTIMED]


def _parser_of_own() -> _Parser:
    """Return a parser of the flags that are not passed on as they stand."""
    parser = _Parser()
    parser.add_argument("-f", "--locustfile")
    parser.add_argument("-t", "--run-time")
    parser.add_argument("-H", "--host")
    parser.add_argument("--dkv-rate", "--dkv-events", "--dkv-require")
    return parser


def _planned(words: Sequence[str]) -> tuple[argparse.Namespace, flags.Plan]:
    parser = _Parser()
    flags.add_flags(parser)
    options, _ = parser.parse_known_args(words)
    try:
        return options, flags.plan_of(options)
    except ValueError as error:
        parser.error(str(error))


def _words_of(variant: Variant) -> list[str]:
    return [f"{flag}={value}" for flag, value in variant.load_flags.items()]

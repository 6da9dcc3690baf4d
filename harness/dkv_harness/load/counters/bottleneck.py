"""Says what limited the rate of a test. Pure.

A rate is easily taken for the cluster's limit. But the load generator may have been too slow, or short of a core. And
without ``--dkv-rate``, the rate mostly follows from the number of users and their pauses.
"""

from __future__ import annotations

from typing import NamedTuple

from dkv.notation import counted
from dkv_harness.load.clients import missing_credentials
from dkv_harness.load.counters.window import Window
from dkv_harness.results.causes import CORE_WAIT_SHARE_MIN, GENERATOR_SHARE_MAX, MACHINE_SHARE_MAX

WAITING_SHARE_MIN = 0.5
IN_FLIGHT_MIN = 8
"""The system under test is the limit if the users wait for it for this share of their time, and with at least this many
requests in flight. Fewer requests do not keep a cluster busy, however long each takes.
"""
BACKLOG_S_MIN = 0.05
SLOWDOWN_MIN = 2
"""A cluster has a backlog if it needs this long for the requests in flight, and so many times its usual latency. A step
begins with users for that time, so a late generator's burst is no larger.
"""
LIMIT_CPU = "give the nodes less CPU with `dkv-harness up --cpu`"


class Cores(NamedTuple):
    """The shares of a window in which a generator ran and waited for a core, and in which its machine was busy."""

    running: float = 0.0
    waiting: float = 0.0
    machine: float = 0.0

    @classmethod
    def of(cls, window: Window) -> Cores:
        """Return the shares of the process that had the least time to spare."""
        times_s = window.cpu_s, window.core_wait_s, window.machine_busy_s
        shares = (cls(*(min(1, each.get(name, 0) / window.seconds) for each in times_s)) for name in window.cpu_s)
        return max(shares, key=lambda each: each.running + each.waiting, default=cls())

    @property
    def is_generator_busy(self) -> bool:
        """Whether the generator hardly slept. Its processor time alone would not show that of a starved process."""
        return self.running + self.waiting > GENERATOR_SHARE_MAX

    @property
    def is_machine_full(self) -> bool:
        """Whether more cores would have helped, which they do not for a generator that has a whole one."""
        is_starved = self.waiting > CORE_WAIT_SHARE_MIN and self.running <= GENERATOR_SHARE_MAX
        return is_starved and self.machine > MACHINE_SHARE_MAX

    def cause(self) -> str:
        """Name the machine if it is full, and else the generator."""
        took = f"took {self.running:.0%} of a core"
        if self.waiting > CORE_WAIT_SHARE_MIN:
            took += f" and waited for one {self.waiting:.0%} of the time"
        if self.is_machine_full:
            return f"the machine, whose cores were {self.machine:.0%} busy: Locust {took}"
        return f"the load generator, which {took}"


def of_step(window: Window, usual_s: float) -> str:
    """Return what limited the step of a search that was too slow. ``usual_s`` is the latency at a low rate, or 0.

    A cluster with a backlog holds all users. Requests are then late or queued through no fault of the generator.
    """
    cores = Cores.of(window)
    p99_ms = window.latencies.percentile_ms(99) or 0
    has_backlog = _has_backlog(window, usual_s)
    if window.counts["queued"] > window.late_micros.total() and not (has_backlog or cores.is_generator_busy):
        return "the users' number: most requests waited for a user; raise fixed_count or use --processes"
    if cores.is_machine_full:
        return f"{cores.cause()}; free some cores, or {LIMIT_CPU}"
    advice = f"use --processes, on cores that the nodes do not need, or {LIMIT_CPU}"
    if cores.is_generator_busy:
        return f"{cores.cause()}; {advice}"
    if window.late_p99_ms > p99_ms / 2 > 0 and not has_backlog:
        return f"the load generator, whose lateness was over half of the p99; {advice}"
    return f"the cluster: Locust was idle {1 - cores.running - cores.waiting:.0%} of the time"


def backlog_s(usual_s: float) -> float:
    """Return the latency from which a cluster has a backlog. ``usual_s`` is its latency at a low rate."""
    return max(BACKLOG_S_MIN, SLOWDOWN_MIN * usual_s)


def _has_backlog(window: Window, usual_s: float) -> bool:
    return window.latencies.open_count() >= max(IN_FLIGHT_MIN, window.rate_per_s * backlog_s(usual_s))


def line(window: Window, users: int, waited_s: float, *, has_our_users: bool, may_pause: bool = True) -> str:
    """Return the line for a window in which users ran. ``waited_s`` sums all requests' times, also of failed ones.

    Only dkv's users can keep a rate, so only their test can search for the highest one. Users that never pause,
    and yet seldom wait for an answer, wait for their turn in the generator.
    """
    in_flight = waited_s / window.seconds
    waiting = min(1.0, waited_s / window.user_s)
    system = "cluster" if has_our_users else "application"
    succeeded = window.latencies.successes()
    failed = window.latencies.failure_count()
    if failed > succeeded or (not succeeded and waiting >= WAITING_SHARE_MIN):
        told = f"{failed:,} of {counted(failed + succeeded, 'request')} failed" if failed else "no request was answered"
        if window.counts[missing_credentials.COUNT] > failed / 2:
            system = "users' missing credentials"
        return f"limited by the {system}: {told}, so the rate says nothing about its speed"
    advice = "--dkv-find-limit finds the highest rate" if has_our_users else "-u sets the number of users"
    cores = Cores.of(window)
    is_generator_behind = cores.is_generator_busy or (waiting < WAITING_SHARE_MIN and not may_pause)
    if cores.is_machine_full and (is_generator_behind or (waiting >= WAITING_SHARE_MIN and in_flight >= IN_FLIGHT_MIN)):
        cause = cores.cause()
    elif is_generator_behind:
        cause = cores.cause()
        advice = f"with --processes, {advice}" if has_our_users else "--processes gives it more cores"
    elif waiting < WAITING_SHARE_MIN:
        cause = f"the users' number and pauses: {counted(users, 'user')}, waiting for answers {waiting:.0%} of the time"
    elif in_flight < IN_FLIGHT_MIN:
        cause = f"the users' number: {counted(users, 'user')}, with one request at a time each"
    else:
        cause = f"the {system}: {counted(users, 'user')}, waiting for answers {waiting:.0%} of the time"
    return f"limited by {cause}; {advice}"

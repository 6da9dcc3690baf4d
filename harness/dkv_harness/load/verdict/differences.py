"""``compare`` lists the differences between the requested load and the load that was really generated. Pure.

A difference is normally just a warning. It fails the test only if the load ended early in a test that has a
requirement.

Two related checks are in ``judging``, because they need the individual requests: whether the rate was kept, and whether
there was load during each event.
"""

from collections.abc import Iterator
from enum import Enum, auto
from typing import NamedTuple

from dkv.notation import counted
from dkv_harness.results.load_record import Asked, Ending, LoadRecord, Observed
from dkv_harness.results.record import Affects

EARLY_S = 1.0
"""A test that ends within this time of ``--run-time`` is complete. Locust starts that timer just before the test."""
TIME_SHARE_MAX = 0.02
"""The measured time may differ from ``--run-time`` by this share without a warning, or by EARLY_S if that is more."""
LOST_S_MAX = 1.5
"""The amount of missing load that a test without a fixed rate tolerates, in seconds of its full load.

In a long test, the tolerance is 1 % of the duration if that is more. The value allows for one of two workers dying and
its users being moved to the other.
"""
KEYS_SHARE_MIN = 0.9
"""The test warns if the store has less than this share of the keys that the test uses.

The share is below 1 because the deletes of an earlier test remove some of the keys.
"""
RAMP = "--dkv-ramp"
OF_KV_USERS = (
    *("--dkv-client", "--dkv-workload", "--dkv-read-share", "--dkv-keys", "--dkv-zipf", "--dkv-value-size"),
    *("--dkv-level", "--dkv-reads", "--dkv-think-time", "--dkv-timeout"),
)
_OF_LOAD = (Affects.THROUGHPUT, Affects.LATENCY, Affects.EVENTS)
_OF_STORE = (Affects.LATENCY, Affects.LIMIT, Affects.EVENTS)


class Subject(Enum):
    """The aspect in which the observed load differs from the requested load."""

    FLAG = auto()
    USERS = auto()
    TIME = auto()
    IDLE_USERS = auto()
    KEYS = auto()
    PACING = auto()
    NODES = auto()


class Difference(NamedTuple):
    """One difference between the requested and the observed load.

    ``short`` has both values for a headline, such as "6 of 500 users".
    """

    subject: Subject
    text: str
    affects: tuple[Affects, ...] = ()
    short: str = ""
    fails: bool = False


def compare(record: LoadRecord) -> list[Difference]:
    """Return the differences between the requested and the observed load of a finished test."""
    checks = (_of_flags, _of_nodes, _of_users, _of_time, _of_idle_users, _of_keys, _of_pacing)
    return [difference for check in checks for difference in check(record.asked, record.observed)]


def at_start(record: LoadRecord) -> list[Difference]:
    """Return a ``Difference`` for each given flag that will have no effect. That is known before the load starts."""
    return [*_of_flags(record.asked, record.observed)]


def is_much_load(lost_s: float, test_s: float) -> bool:
    return lost_s > max(LOST_S_MAX, test_s / 100)


def _of_flags(asked: Asked, observed: Observed) -> Iterator[Difference]:
    reasons = {"-u": "the load shape sets the number of users"}
    if not observed.kv_classes:
        reasons |= dict.fromkeys(OF_KV_USERS, "no user is a KvUser")
        if observed.fleets or asked.rate_per_s:
            del reasons["--dkv-timeout"]
    elif asked.own_wait_time == observed.kv_classes:
        reasons["--dkv-think-time"] = "the users have their own wait_time"
    if observed.kv_classes and not observed.takes_workload:
        reasons |= dict.fromkeys(("--dkv-workload", "--dkv-read-share"), "these users keep their own tasks")
    if asked.rate_per_s:
        reasons["--dkv-think-time"] = "the rate decides when users send"
    if not asked.finds_limit:
        reasons["--dkv-step-time"] = "it is for --dkv-find-limit"
    if not observed.is_testbed:
        reasons["--dkv-run-dir"] = "the host names other nodes"
    if observed.system != "dkv":
        reasons |= dict.fromkeys(("--dkv-level", "--dkv-reads", "--dkv-run-dir"), "it is for dkv")
    for flag, reason in reasons.items():
        if flag in asked.flags:
            yield Difference(Subject.FLAG, f"{flag} has no effect: {reason}")


def _of_nodes(asked: Asked, observed: Observed) -> Iterator[Difference]:
    if asked.nodes and asked.nodes != observed.nodes:
        nodes = counted(observed.nodes, "node")
        text = f"the cluster has {nodes}, not {asked.nodes}: --dkv-nodes starts none if a cluster runs or is named"
        yield Difference(Subject.NODES, text, short=f"{nodes} in place of {asked.nodes}")


def _of_users(asked: Asked, observed: Observed) -> Iterator[Difference]:
    """Yield a difference if fewer users ran than were requested.

    This is not checked at a fixed rate if all users are paced, because dkv then adds users as needed.
    """
    is_closed_loop = not asked.rate_per_s or {*observed.other_classes} - {*observed.paced_classes}
    if not is_closed_loop:
        return
    if observed.users < asked.users:
        yield _fewer_at_once(asked, observed)
    stopped = 0 if any(_of_idle_users(asked, observed)) else observed.stopped_users
    if stopped:
        yield _fewer_at_end(asked, stopped, "stopped early", "give them more work, and see the log for errors")
    if hung := observed.users_in_on_start:
        yield _fewer_at_end(asked, hung, "still in on_start", "they ran no task, so find out what on_start waits for")


def _fewer_at_end(asked: Asked, missing: int, state: str, advice: str) -> Difference:
    short = f"{missing:,} of {counted(asked.users, 'user')} {state}"
    return Difference(Subject.USERS, f"the test ended with less load than asked, {short}: {advice}", _OF_LOAD, short)


def _fewer_at_once(asked: Asked, observed: Observed) -> Difference:
    if not observed.was_spawning:
        why = "the others had stopped, or fixed_count allows no more"
    elif asked.shape:
        why = "raise the spawn rate of the load shape"
    elif asked.spawn_rate_per_s:
        why = f"-r starts {asked.spawn_rate_per_s:g} per second; raise -r, or run for longer"
    else:
        why = "raise the spawn rate (-r), or run for longer"
    short = f"{observed.users:,} of {counted(asked.users, 'user')}"
    return Difference(Subject.USERS, f"only {short} ran at once: {why}", _OF_LOAD, short)


def _of_time(asked: Asked, observed: Observed) -> Iterator[Difference]:
    run_time_s = asked.run_time_s
    short = f"{observed.measured_s:.1f} s of {run_time_s:,g} s" if run_time_s else ""
    if _is_cut_short(asked, observed) and "--dkv-require" in asked.flags:
        yield Difference(Subject.TIME, f"it was stopped after {observed.elapsed_s:.1f} s", short=short, fails=True)
    elif observed.ending in (Ending.ERROR, Ending.REQUESTS):
        return
    elif asked.requests:
        yield Difference(Subject.TIME, f"the test ended before the {asked.requests:,} requests of --dkv-requests")
    elif run_time_s:
        tolerance_s = max(EARLY_S, TIME_SHARE_MAX * run_time_s)
        measured = f"{observed.measured_s:.1f} s were measured, not the {run_time_s:,g} s of -t"
        if observed.measured_s < run_time_s - tolerance_s:
            yield Difference(Subject.TIME, f"{measured}: {_why_shorter(run_time_s, observed)}", short=short)
        elif asked.shape and observed.measured_s > run_time_s + 2 * tolerance_s:  # Locust asks a shape once a second.
            longer = f"{observed.measured_s:.1f} s in place of {run_time_s:,g} s"
            yield Difference(Subject.TIME, f"{measured}: the load shape decides when the test ends", short=longer)
    elif observed.ending is Ending.STOPPED and (asked.shape or asked.is_rate_ramp):
        planned = Ending.SHAPE if asked.shape else Ending.RATE_RAMP
        yield Difference(Subject.TIME, f"the test was stopped after {observed.measured_s:.1f} s, within its {planned}")
    elif asked.shape and observed.ending in (Ending.EVENTS, Ending.SEARCH, Ending.RATE_RAMP):
        yield Difference(Subject.TIME, f"the {observed.ending} ended the test before the load shape did")


def _is_cut_short(asked: Asked, observed: Observed) -> bool:
    """Whether the test was stopped before its planned end.

    It is false for a test with a list of events, because the events that did not run are reported separately.
    """
    if observed.ending is not Ending.STOPPED or asked.has_events:
        return False
    has_planned_end = asked.run_time_s or asked.shape or asked.finds_limit or asked.is_rate_ramp or asked.requests
    return bool(has_planned_end) or not observed.elapsed_s


def _why_shorter(run_time_s: float, observed: Observed) -> str:
    match observed.ending:
        case Ending.EVENTS:
            advice = f"leave out -t and end the list with 'at {run_time_s:g}s heal'"
            return f"the test ends with its events. To keep the load on, {advice}"
        case Ending.STOPPED:
            return "the test was stopped"
        case Ending.RUN_TIME:
            return "the rest was spent before the load, as in test_start listeners"
        case _:
            return f"the {observed.ending} ended the test"


def _of_idle_users(asked: Asked, observed: Observed) -> Iterator[Difference]:
    """Yield a ``Difference`` if all Locust users stopped before the test's end.

    The check applies only to a test with a run time. It is skipped if the locustfile itself ended the test.
    """
    if not asked.run_time_s or asked.shape or asked.has_events or observed.ending is Ending.LOCUSTFILE:
        return
    if is_much_load(observed.idle_s, observed.measured_s):
        stopped = f"all users had stopped {observed.idle_s:.1f} s before the end"
        text = f"{stopped}: give them more work, or end by runner.quit()"
        is_judged = "--dkv-require" in asked.flags or asked.finds_limit
        yield Difference(Subject.IDLE_USERS, text, (Affects.THROUGHPUT,), fails=is_judged)


def _of_keys(asked: Asked, observed: Observed) -> Iterator[Difference]:
    if not observed.why_not_preloaded:
        return
    unfilled = f"keys were not filled: {observed.why_not_preloaded}"
    if observed.keys is not None and observed.keys < KEYS_SHARE_MIN * observed.key_range:
        text = f"the store held {counted(observed.keys, 'key')} at the start, as the test's {unfilled}"
        short = f"{observed.keys:,} of {counted(observed.key_range, 'key')}"
        yield Difference(Subject.KEYS, text, _OF_STORE, short)
    elif asked.keys and observed.prefixed_keys is not None and observed.prefixed_keys < KEYS_SHARE_MIN * asked.keys:
        short = f"{observed.prefixed_keys:,} of {counted(asked.keys, 'key')}"
        text = f"the store held other keys, but only {short} of the test, as its {unfilled}"
        yield Difference(Subject.KEYS, text, _OF_STORE, short)
    elif observed.keys is None and asked.keys:
        yield Difference(Subject.KEYS, f"the store's keys could not be counted, and the test's {unfilled}", _OF_STORE)
    elif observed.has_read_values and (observed.keys is None or "--dkv-value-size" in asked.flags):
        text = f"values read may not have {asked.value_bytes:,} bytes, as the {unfilled}"
        yield Difference(Subject.KEYS, text, _OF_STORE)


def _of_pacing(asked: Asked, observed: Observed) -> Iterator[Difference]:
    """Yield a ``Difference`` if some user classes did not follow the requested rate or load shape.

    For example, a user that sends only through its own client bypasses dkv's pacer, and so sends at its own rate.
    """
    if not observed.paced_classes:
        return
    flag = "--dkv-rate"
    if asked.finds_limit:
        flag = "--dkv-find-limit"
    elif flag not in asked.flags:
        flag = "--dkv-events"
    why = f"{flag} sets a rate, and dkv adds users to keep it"
    if replaced := [name for name in asked.own_wait_time if name in observed.paced_classes]:
        yield Difference(Subject.PACING, f"the wait_time of {', '.join(replaced)} does not set the load: {why}")
    if asked.shape:
        paced = "a KvUser" if observed.kv_classes else ", ".join(observed.paced_classes)
        yield Difference(Subject.PACING, f"the load shape {asked.shape} does not set the load of {paced}: {why}")

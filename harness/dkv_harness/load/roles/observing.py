"""``Observer`` records the requested and the actual load of one test in a ``LoadRecord``.

It runs in the Locust master, or in the only process.
"""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import msgspec
from gevent import getcurrent

from dkv_harness.load.cluster.preload import Preload
from dkv_harness.load.cluster.under_load import UnderLoad
from dkv_harness.load.counters import shortfall
from dkv_harness.load.counters.ledger import Ledger
from dkv_harness.load.counters.stopped_users import StoppedUsers
from dkv_harness.load.counters.window import LIGHT
from dkv_harness.load.events.course import Course
from dkv_harness.load.fleet.shape import shape_of
from dkv_harness.load.fleet.sizes import Sizes
from dkv_harness.load.options import flags
from dkv_harness.load.pacing import choices
from dkv_harness.load.patches import runners
from dkv_harness.load.patches.raised import LISTENER, RAISED, package_of
from dkv_harness.load.patches.runners import runner_of
from dkv_harness.load.roles.run_timer import RunTimer
from dkv_harness.load.verdict.differences import RAMP
from dkv_harness.results.causes import Fault
from dkv_harness.results.load_record import Asked, Ending, LoadGenerator, LoadRecord, Observed
from dkv_harness.runtime.shared_clock import CLOCK

if TYPE_CHECKING:  # Importing Locust patches the standard library.
    from locust.env import Environment


class Observer:
    """Records the load that one test requested, and the load that it really generated.

    ``spawned_users`` is the highest number of users that Locust has finished starting, or 0.
    """

    def __init__(self, environment: Environment, options: Namespace, timer: RunTimer) -> None:
        self._environment = environment
        self._timer = timer
        self._stopped = StoppedUsers()
        self._sizes = Sizes()
        self._options = options
        self._asked = Asked()
        self._observed = Observed()
        self._completed_users = 0
        """The highest number of users that was asked for, and that Locust has finished starting."""
        self.spawned_users = 0
        self.has_all_requests = False
        """Whether the number of ``--dkv-requests`` has been reached."""

    @property
    def record(self) -> LoadRecord:
        return LoadRecord(self._asked, self._observed)

    def _note(self, **observed: Any) -> None:
        self._observed = msgspec.structs.replace(self._observed, **observed)

    def _ask(self, **asked: Any) -> None:
        self._asked = msgspec.structs.replace(self._asked, **asked)

    def note_start(self, plan: flags.Plan, cluster: UnderLoad, preload: Preload, faults: Sequence[Fault]) -> None:
        classes = self._environment.user_classes
        ours = [*filter(choices.is_ours, classes)]
        self._asked = asked_of(self._environment, self._options, plan)
        shapes = {user.__name__: shape_of(user, "", plan.changes_per_s) for user in filter(choices.is_fleet, classes)}
        self._note(
            fleets={name: shape.description for name, shape in shapes.items()},
            changes_per_s=sum(shape.changes_per_s for shape in shapes.values()),
            keys=preload.counted_keys,
            prefixed_keys=preload.prefixed_keys,
            key_range=self._options.dkv_keys if ours else 0,
            is_preloaded=preload.is_done,
            why_not_preloaded=preload.why_not,
            kv_classes=tuple(user.__name__ for user in ours),
            other_classes=tuple(user.__name__ for user in classes if user not in ours),
            takes_workload=any(getattr(user, "takes_workload", False) for user in ours),
            system=self._options.dkv_system,
            is_testbed=cluster.run_dir is not None,
            nodes=cluster.node_count,
            active_faults=tuple(fault.sentence for fault in faults),
        )

    @property
    def target_users(self) -> int:
        return int(getattr(self._environment.runner, "target_user_count", 0))

    def count_users(self) -> int:
        """Note and return the number of Locust's users that run now."""
        running = int(runner_of(self._environment).user_count)
        self._stopped.note(CLOCK.now_s(), self.target_users, running)
        self._note(users=max(self._observed.users, running), stopped_users=self._stopped.count)
        if self._observed.fleets:
            self._sizes.running = self._running_instances()
            self._note(instances=max(self._observed.instances, self._sizes.running))
        self._ask(users=max(self.target_users, self._asked.users if self._asked.shape else 0))
        return running

    def _running_instances(self) -> int:
        runner = runner_of(self._environment)
        return self._instances_among(getattr(runner, "reported_user_classes_count", None) or runner.user_classes_count)

    def _instances_among(self, users_by_class: Mapping[str, int]) -> int:
        return sum(users_by_class.get(name, 0) for name in self._observed.fleets)

    def note_spawned(self, users: int) -> None:
        self.count_users()
        self.spawned_users = max(self.spawned_users, users)
        self._completed_users = max(self._completed_users, self.target_users)
        if self._observed.fleets and not self._asked.shape:  # A load shape changes the size every second.
            self._sizes.note_spawned(self._instances_among(runner_of(self._environment).target_user_classes_count))

    def fleet(self, *, is_over: bool) -> str:
        """Return the fleet's size and rate in words, or "" if the test has no fleet."""
        return self._sizes.describe(self._observed, is_over=is_over)

    def note_stop(self, plan: flags.Plan, course: Course, *, has_error: bool) -> None:
        """Record how the test ends. Call it from a ``test_stopping`` listener.

        It also reads the requested load again, because that may have been edited in the web UI.
        """
        self.count_users()
        edited = asked_of(self._environment, self._options, plan)
        self._ask(
            spawn_rate_per_s=edited.spawn_rate_per_s,
            run_time_s=self._timer.run_time_s,
            is_rate_ramp=edited.is_rate_ramp,
        )
        elapsed_s = course.measured_s if course.has_warm_up else self._timer.elapsed_s
        ending = self._ending(plan, course.is_over, elapsed_s)
        self._note(
            was_spawning=self._completed_users < self._asked.users,
            elapsed_s=elapsed_s,
            ending=Ending.ERROR if has_error and course.is_over else ending,
        )

    def _ending(self, plan: flags.Plan, is_course_over: bool, elapsed_s: float) -> Ending:
        if self.has_all_requests:
            return Ending.REQUESTS
        if is_course_over and plan.events:
            return Ending.EVENTS
        if is_course_over:
            return Ending.SEARCH if plan.finds_limit else Ending.RATE_RAMP
        if runners.is_stopped_by_locustfile() and not plan.finds_limit:
            return Ending.LOCUSTFILE
        if self._timer.is_over(elapsed_s):
            return Ending.RUN_TIME
        return Ending.SHAPE if elapsed_s and self._is_shape_over(plan) else Ending.STOPPED

    def _is_shape_over(self, plan: flags.Plan) -> bool:
        """Whether the test's load shape has reached its end.

        A shape may keep state, so its ``tick`` is called an extra time only if the verdict depends on the answer.
        """
        shape = self._environment.shape_class
        if shape is None:
            return False
        if "--dkv-require" in self._asked.flags and not plan.events:
            return RAISED.noting(LISTENER, shape.tick)() is None
        return getcurrent() is runner_of(self._environment).shape_greenlet

    def finished(self, ledger: Ledger, course: Course) -> LoadRecord:
        """Return the record of a test whose workers have all reported."""
        measured = ledger.measured
        window = measured.window
        reading = course.steps[0].window if course.steps else window
        has_begun = self._observed.elapsed_s > 0
        why_not_light = max((users.why_not_light for users in ledger.users.values()), default="")
        is_light = not why_not_light and any(each.counts[LIGHT] for each in (window, reading))
        self._note(
            generator=LoadGenerator.LIGHT if is_light else LoadGenerator.USERS,
            why_not_light=why_not_light,
            measured_s=max(0.0, window.ended_s - measured.began_s) if has_begun else 0.0,
            users_in_on_start=sum(users.in_on_start for users in measured.users.values()),
            idle_s=max(0.0, window.ended_s - measured.users_stopped_s),
            rate_per_s=shortfall.sent(window) / window.seconds if self._asked.rate_per_s and not course.steps else None,
            has_read_values=any(map(reading.latencies.successes, ("kv:get", "kv:scan"))),
            paced_classes=tuple(sorted({name for users in ledger.users.values() for name in users.paced})),
        )
        return self.record


def asked_of(environment: Environment, options: Namespace, plan: flags.Plan) -> Asked:
    """Return the load that the flags request at the start of a test, such as its users, rate and run time."""
    shape = environment.shape_class
    shape_name = "" if shape is None else type(shape).__name__
    ours = filter(choices.is_ours, environment.user_classes)
    return Asked(
        users=int(getattr(environment.runner, "target_user_count", 0)),
        spawn_rate_per_s=getattr(options, "spawn_rate", None),
        run_time_s=getattr(options, "run_time", None) or None,
        rate_per_s=plan.rate_per_s,
        is_rate_ramp=":" in str(options.dkv_rate),
        keys=options.dkv_keys if flags.are_keys_given(options) else None,
        value_bytes=plan.value_bytes,
        nodes=options.dkv_nodes,
        shape=RAMP if isinstance(shape, choices.Ramp) else shape_name,
        own_wait_time=tuple(user.__name__ for user in ours if package_of(user.wait_time) != "dkv_harness"),
        has_events=bool(plan.events),
        finds_limit=plan.finds_limit,
        requests=plan.requests,
        flags=(*flags.given(options), *_ignored_by_shape(environment, options)),
    )


def _ignored_by_shape(environment: Environment, options: Namespace) -> Iterator[str]:
    """Yield ``-u`` if that flag was given although the test's load shape ignores it.

    The value 1 is Locust's default, and the web UI proposes a number by itself, so neither counts as given.
    """
    shape = environment.shape_class
    has_users = environment.web_ui is None and (getattr(options, "num_users", None) or 0) > 1
    if shape is not None and has_users and not shape.use_common_options:
        yield "-u"

"""Decides which classes of Locust users run, and how many users, from class names, tags and ``--dkv-ramp``."""

from argparse import Namespace
from collections.abc import Callable, Sequence
from pathlib import PurePath
from typing import Any

from locust import LoadTestShape
from locust.env import Environment
from locust.runners import WorkerRunner

from dkv_harness.load.counters.calls import speaks_http
from dkv_harness.load.pacing.stages import Stage, parse_stages, users_at
from dkv_harness.load.patches.runners import runner_of

FLEET_OPERATIONS = ("watch", "lease")
PROPOSED_USERS = 12
PROPOSED_SPAWN_RATE = 6
"""The number of users and the spawn rate that the form in Locust's web UI proposes for dkv's user classes.

With their pauses, these users make about 500 requests per second. Five nodes on two cores can serve that, and it is
enough to make a failover clearly visible.
"""


class Ramp(LoadTestShape):
    """The Locust load shape of ``--dkv-ramp``.

    It must not be defined in a locustfile, because Locust would then always follow it and ignore ``--users``.
    """

    def __init__(self, stages: Sequence[Stage], limit_s: float | None) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.stages = stages
        self._limit_s = limit_s

    def tick(self) -> tuple[int, float] | None:
        """Return the number of users and a spawn rate, or None to end the test.

        Locust calls this once per second, and the spawn rate is high enough to reach any level within that second.
        """
        time_s = self.get_run_time()  # type: ignore[no-untyped-call]
        users = users_at(self.stages, time_s)
        if users is None or (self._limit_s and time_s >= self._limit_s):
            return None
        return users, max(stage.level for stage in self.stages)


def is_ours(user: Any) -> bool:
    """Whether a user class is a ``KvUser``, which sends to the cluster and can keep a rate."""
    return hasattr(user, "take_turn")


def is_fleet(user: Any) -> bool:
    """Whether a user class is a ``FleetUser``, which sends to the cluster at its own pace."""
    return getattr(user, "is_fleet", False) is True


def idle(user: Any) -> None:
    """The task of a ``FleetUser`` that has none of its own. Locust needs one."""


def uses_cluster(user: Any) -> bool:
    """Whether a user class sends to the cluster itself, so that its ``host`` means the cluster and not an
    application.
    """
    return is_ours(user) or is_fleet(user)


def is_packaged(user: Any) -> bool:
    """Whether a user class is one of dkv's own, whose keys and request names are known."""
    return bool(user.__module__.endswith("dkv_users"))


def is_application_over_http(user: Any) -> bool:
    """Whether a user class is not dkv's, and its tasks send requests through one of Locust's HTTP clients."""
    return speaks_http(user) and not uses_cluster(user) and not getattr(user, "is_listener", False)


def paced(environment: Environment) -> list[Any]:
    """Return the user classes that a rate applies to: those of ``KvUser``, or without any, the other HTTP users."""
    users = environment.user_classes
    return [*filter(is_ours, users)] or [*filter(is_application_over_http, users)]


def addable(environment: Environment) -> list[Any]:
    """Return the user classes of which the pacer may start users, besides those of Locust."""
    return [user for user in paced(environment) if not user.fixed_count]


def left_out(environment: Environment) -> list[str]:
    """Return a warning for each user class that gets no user in a test at a fixed rate.

    There are no warnings under a load shape, which may still start such a user later.
    """
    counts = runner_of(environment).target_user_classes_count
    added = addable(environment)
    idle = [user for user in environment.user_classes if user not in added and not counts.get(user.__name__)]
    return [] if environment.shape_class else [f"{user.__name__} has no user: raise -u" for user in idle]


def propose_users(environment: Environment, options: Namespace) -> None:
    """Prefill the number of users and the spawn rate in Locust's web UI.

    Nothing is changed if a number of users was given, or if the test starts without the form.
    """
    has_form = environment.web_ui is not None and not getattr(options, "autostart", False)
    if has_form and getattr(options, "num_users", 0) is None and all(map(uses_cluster, environment.user_classes)):
        options.num_users = PROPOSED_USERS
        options.spawn_rate = options.spawn_rate or PROPOSED_SPAWN_RATE


def follow_ramp(environment: Environment, options: Namespace) -> None:
    """Install ``--dkv-ramp``, if given, as Locust's load shape.

    Raises ValueError if the ramp is invalid, or if the test already has a load shape.
    """
    if not options.dkv_ramp:
        return
    if environment.shape_class is not None:
        raise ValueError("--dkv-ramp: the locustfile has a load shape already; leave out one of the two")
    environment.shape_class = Ramp(parse_stages(options.dkv_ramp), options.run_time)
    environment.shape_class.runner = environment.runner


def fit_users(environment: Environment, system: str, operations: Sequence[str]) -> None:
    """Remove the user tasks that the system under test cannot run, because its ``operations`` lack one that they need.

    This applies only to systems other than dkv. Raises ValueError for a user class that cannot run at all. A Locust
    worker does not raise, because it also has classes that this test does not use.
    """
    lacking = {"scan", "txn", "watch", "delete"} - set(operations)
    for user in environment.user_classes:
        tasks = [task for task in user.tasks if not getattr(task, "locust_tag_set", set()) & lacking]
        refusal = ""
        if not tasks or getattr(user, "needs_dkv", False):
            refusal = f"{user.__name__} works only with dkv: on {system}, run users that get, set and delete"
        elif is_fleet(user) and (missing := [name for name in FLEET_OPERATIONS if name not in operations]):
            refusal = f"{user.__name__} cannot run on {system}, whose adapter lacks {' and '.join(missing)}"
        if refusal and not isinstance(environment.runner, WorkerRunner):
            raise ValueError(refusal)
        user.tasks = tasks or user.tasks


def drop_unnamed_users(environment: Environment, options: Namespace) -> None:
    """Remove the opt-in user classes (``only_by_name_or_file``) that the command line did not select.

    A class is selected by naming it or its locustfile. The classes are kept if no other class would be left.

    Giving them a weight of 0 would not work. Locust discards a class with weight 0 early, so that neither the web UI
    nor the master could select it later.
    """
    if getattr(options, "user_classes", None):
        return
    files = {PurePath(file.strip()).name for file in getattr(options, "locustfile", "").split(",")}
    configured = {
        each.get("user_class_name") for group in getattr(options, "config_users", None) or () for each in group
    }

    def stays(user: Any) -> bool:
        own_file = vars(user).get("only_by_name_or_file")
        return own_file is None or own_file in files or user.__name__ in configured

    environment.user_classes[:] = list(filter(stays, environment.user_classes)) or environment.user_classes


def _is_named(user: Any, options: Namespace) -> bool:
    """Whether a class was selected. One that runs only if it is selected has passed ``drop_unnamed_users``."""
    return user.__name__ in (getattr(options, "user_classes", None) or ()) or "only_by_name_or_file" in vars(user)


def drop_idle_users(environment: Environment, options: Namespace) -> None:
    """Remove the user classes that have no task left after Locust's tag filters. Such users would fail when started.

    A fleet's load does not come from tasks. So only ``--tags`` removes one, and not if it was selected by name.

    Raises ValueError if that removes every class and one of them was dkv's. If none was dkv's, Locust prints its own
    error.
    """
    wanted, unwanted = (set(getattr(options, name, None) or ()) for name in ("tags", "exclude_tags"))
    if not wanted and not unwanted:
        return

    def stays(task: Any) -> bool:
        tags: set[str] = getattr(task, "locust_tag_set", set())
        return hasattr(task, "tasks") or (bool(tags & wanted or not wanted) and not tags & unwanted)

    busy = [user for user in environment.user_classes if any(map(stays, user.tasks)) or (is_fleet(user) and not wanted)]
    if not busy and any(map(is_ours, environment.user_classes)):
        raise ValueError(
            "no task matches the tags. The tags are read, write, get, set and delete. With the user class WideUser "
            "there are also scan and txn, and with WatchUser there is watch"
        )
    staying = [
        user for user in environment.user_classes if user in busy or (is_fleet(user) and _is_named(user, options))
    ]
    environment.user_classes[:] = staying or environment.user_classes


def filter_tasks(inner: Callable[..., None], user: Any, tags: set[str] | None, exclude_tags: set[str] | None) -> None:
    """Wrap Locust's tag filter, so that it leaves a fleet the task ``idle`` and does not warn that its users will fail.

    This cannot be done at ``init``, because a worker learns the tags only with its first users.
    """
    if not is_fleet(user):
        inner(user, tags, exclude_tags)
        return
    user.tasks = [*user.tasks, idle]
    inner(user, tags, exclude_tags, checked={idle: True})
    user.tasks = [task for task in user.tasks if task is not idle] or [idle]

"""Decides whether a test is *plain*, so that the light generator can send its requests.

Invariant: no code of a locustfile can tell the difference. So none of it may run for a request, or hear of one.
"""

from collections.abc import Iterable, Iterator
from types import FunctionType
from typing import Any, Final

from locust.env import Environment

from dkv.runtime import linux
from dkv_harness.load.options import flags
from dkv_harness.load.pacing import choices
from dkv_harness.load.patches import listeners
from dkv_harness.load.patches.raised import package_of

OPERATIONS: Final = ("get", "set", "delete")
SETTINGS = frozenset(("abstract", "fixed_count", "host", "max_redirects", "takes_workload", "tasks", "weight"))
"""The attributes that dkv's user classes have, or get from Locust's page."""


def why_not(environment: Environment, plan: flags.Plan, users: Iterable[Any]) -> str:
    """Return why a paced test with these user classes needs Locust's users, or "" if it is plain."""
    return next(_reasons(environment, plan, users), "")


def operations_of(user: Any) -> list[str]:
    """Return the operation of each of a class's tasks, repeated by its weight. It is "" for any other task."""
    return [_operation_of(task) for task in user.tasks]


def _reasons(environment: Environment, plan: flags.Plan, users: Iterable[Any]) -> Iterator[str]:
    options = flags.completed(environment.parsed_options)
    if options.dkv_generator == flags.USERS:
        yield f"--dkv-generator is {flags.USERS}"
    if options.dkv_system != "dkv":
        yield "it works only with dkv"
    if plan.client != flags.RAW:
        yield f"the users call dkv's {plan.client}"
    if plan.workload:
        yield "it runs no YCSB workload"
    for user in users:
        if not _is_unchanged(user):
            yield f"{user.__name__} is not one of dkv's own users of get, set and delete"
        elif user.proxy_host or user.default_headers:
            yield f"{user.__name__} has a proxy or headers of its own"
        elif user.fixed_count:
            yield f"{user.__name__} has a fixed_count"
    if listeners.has_others_of_requests(environment.events.request):
        yield "a listener of Locust's request event needs each request"
    if not linux.has_timers():
        yield "it needs Linux"


def _is_unchanged(user: Any) -> bool:
    """Whether a class is one of dkv's, and only gets, sets and deletes. It may be an edited copy of ``loadtests/``."""
    if not (choices.is_packaged(user) and choices.is_ours(user) and all(operations_of(user))):
        return False
    own, base, *_ = user.__mro__
    additions = [value for name, value in vars(own).items() if _is_addition(name, value)]
    is_task = [_operation_of(value) and not hasattr(base, value.__name__) for value in additions]
    patches = [value for name, value in vars(base).items() if _is_addition(name, value)]
    return all(is_task) and base.__name__ == "KvUser" and all(package_of(each) == "dkv_harness" for each in patches)


def _is_addition(name: str, value: object) -> bool:
    is_of_python = name.startswith("__") and not (name == "__init__" and callable(value))
    return name not in SETTINGS and not is_of_python


def _one_call(user: Any) -> None:
    user.operation()


def _operation_of(task: object) -> str:
    """Return the operation if a task is ``KvUser``'s own, or does nothing but call it without arguments; else ""."""
    if not isinstance(task, FunctionType):
        return ""
    code = task.__code__
    name = ""
    if task.__qualname__ == f"KvUser.{code.co_name}":
        name = code.co_name
    elif (code.co_code, code.co_consts) == (_one_call.__code__.co_code, _one_call.__code__.co_consts):
        name = code.co_names[0]
    return name if name in OPERATIONS else ""

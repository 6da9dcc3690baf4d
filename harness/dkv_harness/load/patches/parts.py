"""Lists the attributes of other libraries that this package patches or reads, and checks that each exists.

Without the check, a patch could silently set an attribute that a newer version of the library no longer uses. A load
test would then overlook errors and pass.
"""

import inspect
import sys
from collections.abc import Callable, Iterable, Iterator
from functools import wraps
from pkgutil import resolve_name
from typing import Any

import locust

TESTED = "2.49.0"
"""The version of Locust with which dkv was tested."""
PARTS = {
    "locust.log": ("unhandled_greenlet_exception",),
    "locust.env": ("filter_tasks_by_tags",),
    "locust:User": ("start", "run", "on_start"),
    "locust:TaskSet": ("run", "wait", "on_stop"),
    "locust.argument_parser:LocustArgumentParser": ("_actions",),
    "locust.event:EventHook": ("fire", "_handlers"),
    "locust.stats:RequestStats": ("log_error", "reset_all"),
    "locust.stats": ("bucket_response_time",),
    "locust.stats:StatsEntry": (
        *("start_time", "extend", "num_requests", "num_reqs_per_sec", "last_request_timestamp", "response_times"),
        *("total_response_time", "min_response_time", "max_response_time", "total_content_length"),
    ),
    "locust.stats:StatsCSVFileWriter": ("stats_writer", "requests_csv_filehandle"),
    "locust.runners:Runner": ("register_message", "start", "stop", "quit", "_users_dispatcher"),
    "locust.runners:MasterRunner": ("client_listener",),
    "locust.runners:WorkerRunner": ("connect_to_master", "heartbeat", "client", "master_port"),
    "locust.web:WebUI": ("_stop_runners",),
    "locust.rpc.zmqrpc:Client": ("socket", "recv"),
    "locust.dispatch:UsersDispatcher": ("_user_classes",),
    "locust.clients:HttpSession": ("request",),
    "locust.contrib.fasthttp:FastHttpSession": ("request", "request_event"),
    "geventhttpclient.useragent:CompatResponse": ("_response",),
    "geventhttpclient.response:HTTPSocketPoolResponse": ("read", "readline", "feed"),
    "urllib3.response:HTTPResponse": ("_fp",),
    "gevent:Greenlet": ("_run",),
    "gevent.hub:Hub": ("handle_system_error",),
}


def missing() -> Iterator[str]:
    """Yield the name of each of PARTS that is not there."""
    for path, names in PARTS.items():
        try:
            owner = resolve_name(path)
        except ImportError, AttributeError:
            yield path
        else:
            yield from (f"{path}.{name}" for name in names if not _has(owner, name))


def _has(owner: Any, name: str) -> bool:
    """Whether a module or a class has an attribute, or the class's constructor gives it to each instance."""
    constructors = (inspect.unwrap(each.__init__) for each in getattr(owner, "__mro__", ()))
    return hasattr(owner, name) or any(
        inspect.isfunction(each) and name in each.__code__.co_names for each in constructors
    )


def exit_without(parts: Iterable[str]) -> None:
    """Exit with code 1 and an error message if ``parts`` is not empty.

    ``parts`` names the attributes that dkv needs but that are missing from the installed Locust or its libraries.
    """
    if names := ", ".join(parts):
        sys.exit(
            f"dkv: with Locust {locust.__version__} there is no {names}, so a test cannot be judged and none was run. "
            f"Locust {TESTED} works: pip install locust=={TESTED}"
        )


def wrap(owner: Any, name: str, wrapper: Callable[..., Any]) -> None:
    """Replace the method ``name`` of a class or an object with ``wrapper``.

    ``wrapper`` receives the original method as its first argument, followed by the arguments of the call.
    """
    inner = getattr(owner, name)

    @wraps(inner)
    def wrapped(*arguments: Any, **options: Any) -> Any:
        return wrapper(inner, *arguments, **options)

    setattr(owner, name, wrapped)


def arguments_of(parser: Any) -> list[Any]:
    """Return a parser's arguments, which ``argparse`` does not list in public."""
    return [*parser._actions]

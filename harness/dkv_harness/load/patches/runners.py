"""Patches and accessors for Locust's runners and statistics, for the needs that Locust's events do not cover."""

import inspect
import math
import sys
import time
import traceback
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any

import locust.stats
from gevent import Greenlet, GreenletExit, getcurrent, monkey, sleep, spawn
from locust.env import Environment
from locust.exception import StopUser
from locust.runners import STATE_INIT, Runner, WorkerRunner
from locust.stats import StatsCSVFileWriter, StatsEntry

from dkv_harness.load.patches.parts import wrap
from dkv_harness.load.patches.raised import LISTENER, RAISED, package_of

Method = Callable[..., Any]
_USER_RUN = locust.User.run.__code__
TICK_S = 1.0
"""How often Locust calls the ``tick`` method of a load shape."""
POLL_S = 0.01
"""The polling interval for two waits: a load shape's wait for its test to begin, and an exiting worker's wait for a
message.
"""


def runner_of(environment: Environment) -> Runner:
    """Return the runner of an environment that runs tests."""
    assert environment.runner is not None, "only run_single_user has no runner, and it starts no test"
    return environment.runner


def install(before_connecting: Callable[[Any], None]) -> None:
    """Wrap the methods of Locust's runners. Call it once.

    ``before_connecting`` is called with each worker's runner before it connects to the master. No Locust event fires
    that early.
    """

    def connect(inner: Method, runner: Any) -> None:
        before_connecting(runner)
        inner(runner)

    wrap(WorkerRunner, "connect_to_master", connect)
    wrap(Runner, "register_message", _register)
    wrap(Runner, "quit", _quit)
    wrap(StatsCSVFileWriter, "stats_writer", _write_until_closed)
    # This indexes the modules. Locust's stop would do that, and add 0.1 s to the age of every open request.
    inspect.getmodule(inspect.currentframe())


def _register(inner: Method, runner: Any, msg_type: str, listener: Method, *more: Any, **options: Any) -> None:
    noted = RAISED.guarded(listener) if package_of(listener) == "dkv_harness" else RAISED.noting(LISTENER, listener)
    inner(runner, msg_type, noted, *more, **options)


class _QuitForUser(Greenlet):  # type: ignore[misc]
    """The greenlet that runs the runner's ``quit`` for the users that have called it."""


def _quit(inner: Method, runner: Any) -> None:
    """If a user calls ``quit``, run that in a greenlet of its own, and only once for several users.

    It kills all users. Within a user's greenlet it could be killed too, and the test would never end.
    """
    if not any(frame.f_code is _USER_RUN for frame, _ in traceback.walk_stack(inspect.currentframe())):
        inner(runner)
        return
    if not getattr(runner, "dkv_quitting", None):  # A greenlet is true until it has ended.
        runner.dkv_quitting = _QuitForUser.spawn(inner, runner)
    if isinstance(sys.exception(), (GreenletExit, StopUser)):  # The user is in its ``on_stop``, for which Locust waits.
        return
    if runner.environment.stop_timeout:  # Locust would wait for this user's task to end.
        raise GreenletExit
    runner.dkv_quitting.join()


def _write_until_closed(inner: Method, writer: Any) -> None:
    """Run Locust's ``--csv`` writer, and ignore its error when it writes to a file that is already closed.

    Locust closes the files at exit, but does not stop the writer, and no Locust event gives access to the writer.
    """
    try:
        inner(writer)
    except ValueError:
        if not writer.requests_csv_filehandle.closed:
            raise


def follow_statistics(stats: Any, on_failure: Callable[[], None], on_reset: Callable[[], None]) -> None:
    """Call ``on_failure`` for each failure in Locust's statistics, and ``on_reset`` for each reset of them.

    A locustfile can cause both without firing any event. Reading ``num_failures`` would not work, since a worker clears
    it with each report.
    """

    def log_error(inner: Method, *arguments: Any, **options: Any) -> None:
        on_failure()
        inner(*arguments, **options)

    def reset_all(inner: Method) -> None:
        RAISED.guarded(on_reset)()
        inner()

    wrap(stats, "log_error", log_error)
    wrap(stats, "reset_all", reset_all)


def leave_out(stats: Any, seconds: float) -> None:
    """Exclude ``seconds``, the time that dkv took to prepare the test, from Locust's calculation of requests per
    second.
    """
    stats.total.start_time += seconds


def log_successes(stats: Any, route: tuple[str, str], micros: Counter[int], reply_bytes: int) -> None:
    """Add successes to Locust's statistics, as a master adds a worker's. ``micros`` has their latencies."""
    name, method = route
    batch: Any = StatsEntry(stats, name, method)
    batch.num_requests = batch.num_reqs_per_sec[int(time.time())] = micros.total()
    batch.last_request_timestamp = time.time()
    batch.total_content_length = reply_bytes
    batch.min_response_time = min(micros) / 1e3
    batch.max_response_time = max(micros) / 1e3
    batch.total_response_time = math.sumprod(micros.keys(), micros.values()) / 1e3
    bucket = locust.stats.bucket_response_time  # A locustfile may replace it.
    for latency, count in micros.items():
        batch.response_times[bucket(latency / 1e3)] += count
    stats.get(name, method).extend(batch)
    stats.total.extend(batch)


def chosen_classes(environment: Environment) -> Sequence[Any]:
    """Return the user classes that a load shape or a script has chosen to start.

    This reads a private attribute. A custom ``dispatcher_class`` would not work, since a script creates its dispatcher
    before dkv learns of the test.
    """
    dispatcher = runner_of(environment)._users_dispatcher
    chosen: Sequence[Any] = getattr(dispatcher, "_user_classes", environment.user_classes)
    return chosen


def around_quit(runner: Any, quit_by: Callable[[Callable[[], None]], None]) -> None:
    """Replace a Locust master's ``quit`` method with ``quit_by``, which receives the original method.

    A listener would be too late: when Locust fires its events for quitting, the master no longer receives messages from
    its workers.
    """
    wrap(runner, "quit", quit_by)


def delay_timer(web_ui: Any, wait: Callable[[], None]) -> None:
    """Make the web UI's run-time timer call ``wait`` before it stops the test. Locust has no event for that moment."""

    def stop(inner: Method) -> None:
        wait()
        inner()

    wrap(web_ui, "_stop_runners", stop)


def restore_timer(web_ui: Any) -> None:
    """Start the timer of ``delay_timer`` again if Locust has cancelled it, as it does at each edit."""
    if web_ui._run_time_greenlet is None:
        web_ui._run_time_greenlet = spawn(web_ui._stop_runners)


def is_hearing_workers(runner: Any) -> bool:
    """Whether the current greenlet is the one in which a master receives its messages."""
    return bool(getattr(getcurrent(), "_run", None) == runner.client_listener)


def next_message(runner: Any, timeout_s: float) -> Any:
    """Return the next message that this worker receives from its master, or None after ``timeout_s``.

    It is meant for an exit handler, when Locust no longer receives messages. It does not yield, so that no user's
    greenlet runs.
    """
    socket = runner.client.socket
    sleep_without_yielding = monkey.get_original("time", "sleep")
    for _ in range(round(timeout_s / POLL_S)):
        if not socket.closed and socket.poll(0):
            return runner.client.recv()
        sleep_without_yielding(POLL_S)
    return None


def is_stopped_by_locustfile() -> bool:
    """Whether the locustfile itself has stopped the test, by calling the runner's ``stop`` or ``quit``.

    It is false if a signal, a timer or the web UI stopped the test. Call it only from a ``test_stopping`` listener.
    """
    if isinstance(getcurrent(), _QuitForUser):
        return True
    outermost = ""
    is_in_runner = False
    for frame, _ in traceback.walk_stack(inspect.currentframe()):
        package = frame.f_globals.get("__name__", "").partition(".")[0]
        if is_in_runner and package not in ("locust", "dkv_harness", "gevent"):
            break
        is_in_runner |= package == "locust" and frame.f_code.co_name in ("stop", "quit")
        if frame.f_globals is not wrap.__globals__ and frame.f_code is not _quit.__code__ and package != "gevent":
            outermost = frame.f_code.co_qualname
    return is_in_runner and outermost.endswith(("Runner.stop", "Runner.quit", "MasterRun._quit"))


def hold_shape_at_start(runner: Any) -> None:
    """In a single-process run, delay the load shape and its clock until the ``test_start`` listeners have finished.

    A master already does that. Without this patch, each time the shape changed the number of users, Locust would kill
    the greenlet that prepares the test, and the preparation would start over.
    """
    start = runner.start

    def start_and_hold(*arguments: Any, **options: Any) -> None:
        is_first_level = getcurrent() is runner.shape_greenlet and runner.state == STATE_INIT
        start(*arguments, **options)
        if not is_first_level:
            return
        while runner.state == STATE_INIT and not runner.spawning_greenlet.dead:
            sleep(POLL_S)
        if runner.state != STATE_INIT:
            runner.environment.shape_class.reset_time()
            sleep(TICK_S)  # Locust takes the wait off its own pause, and the ticks should fall on whole seconds.

    runner.start = start_and_hold

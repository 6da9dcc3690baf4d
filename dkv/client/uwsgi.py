"""What the client must know of uWSGI, which loads the program once and then forks its workers.

By default it forks without taking the GIL. A worker then inherits a GIL that another thread holds or waits for, and may
hang before any Python code runs. So no thread of the client should run there once the program has been loaded.
"""

import sys
import threading
from functools import cache
from typing import Final

from dkv.client import forks, threads
from dkv.client.logs import log_warning

HOOKS_OPTION: Final = "py-call-uwsgi-fork-hooks"
"""The option with which uWSGI forks as Python does."""

FINISH_S: Final = 5.0
"""How long a call waits for its requests' threads. Each takes a second at most, unless a name server is down."""

_OFF: Final = (b"false", b"off", b"no", b"0")
"""The values that turn an option of uWSGI off."""


def forks_unsafely() -> bool:
    """Whether this is the process from which uWSGI forks its workers, and it does so without taking the GIL.

    Without ``--master``, that process then becomes the first worker.
    """
    server = sys.modules.get("uwsgi")
    if server is None or not hasattr(server, "worker_id") or server.worker_id():
        return False
    process = forks.current()
    if process.has_run_hooks or server.masterpid() not in (0, process.pid):  # A mule, or the program's own child.
        return False
    option = server.opt.get(HOOKS_OPTION, b"off")
    last = option[-1] if isinstance(option, list) else option
    return isinstance(last, bytes) and last.lower() in _OFF


def finish_requests_before_fork() -> None:
    """Keep the program from going on while a request's thread runs, if uWSGI may fork its workers next."""
    if forks_unsafely() and not threading.current_thread().name.startswith("dkv-"):
        threads.join(threads.REQUEST_THREADS, FINISH_S)


def warn_of_lasting_thread(user: str) -> None:
    """Warn once if a thread that ``user`` needs, such as "a lock", could make a worker hang."""
    if forks_unsafely():
        _warn_once(
            f"dkv: {user} needs a thread before uWSGI has forked its workers, so a worker may hang for good. Start "
            f"uWSGI with --{HOOKS_OPTION} or --lazy-apps."
        )


def warn_if_threads_are_off() -> None:
    """Warn once if uWSGI lets other threads run only during a request, as it does by default before 2.0.27."""
    if not getattr(sys.modules.get("uwsgi"), "has_threads", True):
        _warn_once(
            "dkv: uWSGI runs without threads, so between requests no mirror follows its keys, and no lock or ephemeral "
            "key is renewed. Start uWSGI with --enable-threads."
        )


_warn_once = cache(log_warning)

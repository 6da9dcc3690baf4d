"""``dkv lock`` runs a command while it holds a lock, like flock for a cluster. ``dkv unlock`` revokes a lock.

Invariant: the command does not start without the lock. If the lock cannot be renewed, the command and its descendants
are dead before another client can get it. A separate process, the *watchdog* (``lock_watchdog``), ensures that, even if
this process is killed.

The command inherits the caller's open descriptors, through the watchdog. It gets none of dkv's, because Python opens
its own as non-inheritable.

At a terminal, the command runs in this process's process group, so that it can read from the terminal, and Ctrl-C and
Ctrl-Z reach it.
"""

import errno
import os
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from enum import Enum
from queue import Empty, SimpleQueue
from typing import Final

import click
import psutil

from dkv.cli import lock_watchdog
from dkv.cli.commands import Options, client_command, complain
from dkv.cli.parsing import RunsCommand
from dkv.client.locking.lock_objects import Lock
from dkv.client.requests import arguments
from dkv.client.requests.advice import WAIT_LONGER
from dkv.errors import Locked, LockLost
from dkv.runtime.command_line import Time

SIGNAL_POLL_S: Final = 0.25
"""Python handles a signal that arrives just before a wait only after that wait. So no wait lasts longer than this."""

PASSED_ON: Final = (
    signal.SIGTERM,
    signal.SIGINT,
    signal.SIGHUP,
    signal.SIGQUIT,
    signal.SIGUSR1,
    signal.SIGUSR2,
    signal.SIGWINCH,
)

BY_TERMINAL: Final = frozenset({signal.SIGINT, signal.SIGQUIT, signal.SIGWINCH})
"""Signals that a terminal sends to its whole foreground group, so the command has received them already."""

UPDATE_INTERVAL_S: Final = 0.25
UPDATE_INTERVAL_SHARE: Final = 0.05
"""The interval at which the lock's expiry time is sent to the watchdog process that supervises the command.

It is ``UPDATE_INTERVAL_S``, or the fraction ``UPDATE_INTERVAL_SHARE`` of the TTL if that is shorter.
"""

NOT_EXECUTABLE = 126
NOT_FOUND = 127
BY_SIGNAL = 128
"""The exit codes that shells use for a command that did not exit normally.

``NOT_EXECUTABLE`` and ``NOT_FOUND`` mean that it could not be started. A command that signal N has killed gets
``BY_SIGNAL + N``.
"""

TOKEN = "DKV_LOCK_TOKEN"
NAME = "DKV_LOCK_NAME"
"""The names of the environment variables that pass the lock's fencing token and name to the command."""


@client_command(
    "lock", answers_no=True, timeout_help="Has no effect here: --wait limits the wait for the lock.", cls=RunsCommand
)
@click.argument("name")
@click.argument("command", nargs=-1, type=click.UNPROCESSED)
@click.option(
    "--ttl",
    type=Time(0.1, arguments.TTL_S_MAX),
    default="10s",
    show_default=True,
    help="The lock's TTL: it expires this long after its last renewal, as when this machine dies.",
)
@click.option(
    "--wait",
    "wait_s",
    type=Time(0, arguments.TIMEOUT_S_MAX),
    help="How long to wait for the lock, even through an outage; 0: do not wait. [forever]",
)
@click.option("--label", metavar="TEXT", help="The holder's name, which others see. [host:pid]")
def lock_command(
    options: Options, name: str, command: Sequence[str], ttl: float, wait_s: float | None, label: str | None
) -> None:
    """Run COMMAND while holding the lock NAME. Return its exit code.

    The command gets the fencing token in DKV_LOCK_TOKEN; the protected resource should reject a token lower than one it
    has seen. If the lock cannot be renewed, or this process is killed, the command and its children are terminated
    (SIGTERM, then SIGKILL) before the lock expires. The exit code is then 1, as it is when --wait times out. Signals
    are forwarded. Without a command, print the token and hold the lock until interrupted. Put -- before a command that
    has its own options.

    \b
    Examples:
      dkv lock backup -- pg_dump -f all.sql
      dkv lock backup --wait 0 -- ./nightly.sh      only if nobody else does it
      dkv lock migration                            hold it until Ctrl-C
    """
    run = Run(command, ttl)
    with (
        options.client() as client,
        _signals_to(run.take_signal),
        run.watched(),
        _advising_wait(),
        client.lock(name, ttl=ttl, timeout=wait_s, label=label, on_lost=run.end) as lock,
    ):
        code = run.carry_out(lock) if command else run.hold(lock, options)
    raise click.exceptions.Exit(code)


@contextmanager
def _advising_wait() -> Iterator[None]:
    """Rewrite the message of a ``Locked`` error that the ``with`` block raises, to suit the command line.

    The new message advises ``--wait``, instead of the Python client's argument.
    """
    try:
        yield
    except Locked as error:
        error.message = error.message.replace(WAIT_LONGER, "To wait longer for it, give a larger --wait, or none.")
        raise


@client_command("unlock")
@click.argument("name")
@click.option(
    "--token",
    type=click.IntRange(1, arguments.REVISION_MAX),
    metavar="N",
    help="Revoke the lock only if it is held by this token.",
)
@click.option(
    "--now", "at_once", is_flag=True, help="Release it immediately, although its holder may still be running."
)
def unlock_command(options: Options, name: str, token: int | None, at_once: bool) -> None:
    """Revoke the lock NAME; for admins.

    The holder's next renewal fails, which stops a job under "dkv lock". The next waiter gets the lock once it is
    released or expires, so there are never two holders. --now skips that wait, and needs the --token that this command
    prints. Revoking a free lock is not an error.

    \b
    Examples:
      dkv unlock backup
      dkv unlock backup --now --token 17      its holder is known to be dead
    """
    if at_once and token is None:
        raise click.UsageError("--now needs --token N, which dkv unlock NAME prints; nothing was changed")
    with options.changing() as client:
        done = client.unlock(name, token=token, now=at_once)
    if done.token is None:
        sentence = "ok, the lock was free"
    elif at_once:
        complain(f"the holder of token {done.token} may still be running; only a fencing check stops it")
        sentence = f"ok, token {done.token} no longer holds the lock"
    else:
        sentence = f"ok, token {done.token} is not renewed any more; the lock passes on within {done.ttl:.1f} s"
    options.say(sentence, done)


class Stage(Enum):
    """The stage of a run, which decides how a signal is handled."""

    WAITING = "for the lock"
    RUNNING = "the command, or about to"
    HOLDING = "the lock alone"


class Run:
    """One run of ``dkv lock``, from waiting for the lock to the command's end.

    Signals arrive in the main thread, and the loss of the lock is reported in another.
    """

    def __init__(self, command: Sequence[str], ttl_s: float) -> None:
        self._command = command
        self._ttl_s = ttl_s
        self._watchdog: subprocess.Popen[bytes] | None = None
        self._channel: lock_watchdog.Channel | None = None
        self._stage = Stage.WAITING
        self._noted: list[int] = []
        self._is_started = False
        self._endings: SimpleQueue[None] = SimpleQueue()
        """Gets an item when ``hold`` must return. A signal handler that sets a ``threading.Event`` could deadlock."""

    @contextmanager
    def watched(self) -> Iterator[None]:
        """Run the watchdog process, which will supervise the command, for the duration of the ``with`` block.

        It is started before the lock is acquired, so that its start-up uses none of the lock's TTL.
        """
        if not self._command:
            yield
            return
        lock_watchdog.adopt_orphans()
        ours, theirs = socket.socketpair()
        with theirs:
            encoding = f"-Xutf8={sys.flags.utf8_mode}"  # It must encode the command as this process has decoded it.
            program = [sys.executable, "-P", encoding, lock_watchdog.__file__, str(theirs.fileno())]
            theirs.set_inheritable(True)
            self._watchdog = subprocess.Popen(program, close_fds=False, process_group=0)
        with self._watchdog, ours:
            self._channel = lock_watchdog.Channel(ours)
            yield

    def carry_out(self, lock: Lock) -> int:
        """Run the command, and return its exit code. Raises ``LockLost`` if it had to be terminated."""
        channel = self._channel
        watchdog = self._watchdog
        assert channel is not None, "the command would run without a channel to its watchdog"
        assert watchdog is not None, "the command would run without a watchdog"
        self._stage = Stage.RUNNING
        environment = {**_callers_environment(), TOKEN: str(lock.token), NAME: lock.name}
        channel.send("until", lock.held_until)
        channel.send("start", self._command, environment, 0 if _foreground() is None else os.getpgrp(), self._ttl_s)
        self._is_started = True
        for number in self._noted:
            self._pass_on(number)
        try:
            while not channel.is_over:
                match channel.receive(min(UPDATE_INTERVAL_S, self._ttl_s * UPDATE_INTERVAL_SHARE)):
                    case [["failed", number]]:
                        return _report_not_run(self._command[0], number)
                    case [["ended", int(code), False]]:
                        return BY_SIGNAL - code if code < 0 else code
                    case []:
                        channel.send("until", lock.held_until)
        finally:  # The lock is released after this.
            self.end()
            watchdog.wait()
        lock_watchdog.kill_descendants()
        why = "its watchdog was killed" if watchdog.returncode else f"lock {lock.name!r} could not be renewed"
        raise LockLost(f"The command was ended, because {why}. Its work may be half done.")

    def hold(self, lock: Lock, options: Options) -> int:
        """Print the token, and hold the lock until a signal arrives or the lock is lost."""
        self._stage = Stage.HOLDING
        options.say(str(lock.token), {"name": lock.name, "token": lock.token})
        while True:
            with suppress(Empty):
                self._endings.get(timeout=SIGNAL_POLL_S)
                return 0

    def take_signal(self, number: int) -> None:
        """Handle a signal: pass it to the command, or stop waiting for the lock, or stop holding it."""
        if self._stage is Stage.RUNNING:
            self._pass_on(number) if self._is_started else self._noted.append(number)
        elif number == signal.SIGWINCH:
            return
        elif self._stage is Stage.WAITING:
            raise SystemExit(BY_SIGNAL + number)
        else:
            self._endings.put(None)

    def end(self) -> None:
        """Make the watchdog process terminate the command and its descendants, if they are still running.

        Called when the lock is lost or about to be released.
        """
        self._endings.put(None)
        if self._channel is not None:
            with suppress(OSError):
                self._channel.socket.shutdown(socket.SHUT_WR)

    def _pass_on(self, number: int) -> None:
        """Pass a signal to the command. Unless standard input is a terminal, pass it to the command's descendants too.

        A signal that the terminal has already sent to the command is not sent again.
        """
        if self._channel is not None and not (number in BY_TERMINAL and _foreground() == os.getpgrp()):
            self._channel.send("signal", number, sys.stdin is None or not sys.stdin.isatty())


def _callers_environment() -> dict[str, str]:
    """Return the environment that this process was given. In the C locale, Python has since set LC_CTYPE (PEP 538)."""
    environment = dict(os.environ)
    with suppress(psutil.Error, OSError):  # It cannot be read without /proc, or by a Python with file capabilities.
        initial = psutil.Process().environ()
        environment.pop("LC_CTYPE", None)
        if "LC_CTYPE" in initial:
            environment["LC_CTYPE"] = initial["LC_CTYPE"]
    return environment


def _report_not_run(program: str, number: int) -> int:
    """Say why the program could not be run, and return a shell's exit code for the errno ``number``."""
    if number == errno.EACCES and os.sep not in program and shutil.which(program, os.F_OK) is None:
        number = errno.ENOENT  # The search met a folder of PATH that this user cannot read.
    complain(f"{program} cannot be run: {os.strerror(number)}")
    return NOT_FOUND if number == errno.ENOENT else NOT_EXECUTABLE


def _foreground() -> int | None:
    """Return the foreground process group of this process's terminal, or None if it has no terminal."""
    try:
        with open("/dev/tty", "rb", buffering=0) as terminal:
            return os.tcgetpgrp(terminal.fileno())
    except OSError:
        return None


@contextmanager
def _signals_to(take: Callable[[int], None]) -> Iterator[None]:
    """Make ``take`` the handler of the signals in ``PASSED_ON`` while the ``with`` block runs.

    If SIGHUP is ignored, as under ``nohup``, it stays ignored, in the command too.
    """
    heard = [each for each in PASSED_ON if each != signal.SIGHUP or signal.getsignal(each) is not signal.SIG_IGN]
    before = {number: signal.signal(number, lambda number, frame: take(number)) for number in heard}
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)

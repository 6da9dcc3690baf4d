"""Runs the commands that a user clicks on the ``ui`` web page, and tracks their progress for all open browsers.

Each command runs in its own process. A click thus does exactly what the command line does, and a command that waits for
a node blocks nothing else.
"""

import asyncio
import json
import os
import time
from collections.abc import Awaitable, Callable, Collection, Iterable
from contextlib import suppress
from typing import Any

import msgspec

from dkv_harness.cluster.configuration.rundir import RunDir
from dkv_harness.cluster.processes.process import module_command
from dkv_harness.cluster.verbs.commands import BY_NAME
from dkv_harness.cluster.views.view import PROGRESS_VARIABLE
from dkv_harness.errors import UsageError
from dkv_harness.live.dashboard import Click, Command, Result

MEMBER_CHANGES = frozenset({"add", "join", "leave", "remove"})
STEPWISE = MEMBER_CHANGES | {"restart"}
"""The commands that take several steps, and that leave a node in an intermediate state if they are interrupted."""
LINE_BYTES_MAX = 2**24
"""The maximum length of a line of output from a command that the web page runs.

It is large because the command's last line is a JSON description of the whole cluster.
"""


def check(command: Command, names: Collection[str]) -> None:
    """Raise UsageError unless the web page is allowed to run this command, and all nodes that it names exist.

    This keeps a browser from running any other command.
    """
    clicks = BY_NAME[command.verb].clicks if command.verb in BY_NAME else ()
    if len(command.nodes) not in clicks or (command.group is not None and command.verb != "transfer"):
        raise UsageError(f"the page has no such command: {command.verb} {' '.join(command.nodes)}")
    if strange := [name for name in command.nodes if name not in names]:
        raise UsageError(f"no node is called {strange[0]}: there are {', '.join(names)}")


def conflict(command: Command, running: Iterable[Command]) -> str:
    """Return the reason why ``command`` cannot start while the ``running`` commands run, or "" if it can start.

    This ensures, for example, that a double click adds only one node.
    """
    for other in running:
        verbs = {command.verb, other.verb}
        if verbs <= MEMBER_CHANGES or (verbs <= STEPWISE and command.nodes == other.nodes):
            return f"`{other.text}` is still running"
    return ""


class Clicks:
    """Runs and tracks the commands that are clicked on the web page, in any browser.

    ``on_change`` is awaited whenever the list of commands to display (``shown``) has changed.
    """

    def __init__(self, run_dir: RunDir, on_change: Callable[[], Awaitable[None]]) -> None:
        self._run_dir = run_dir
        self._on_change = on_change
        self._running: dict[asyncio.Task[Any], Click] = {}
        self._finished: tuple[Click, ...] = ()

    @property
    def shown(self) -> tuple[Click, ...]:
        """The commands to display on the web page: the one that finished last, followed by those that are still
        running.
        """
        return (*self._finished, *self._running.values())

    def conflicts(self, names: Iterable[str]) -> dict[str, str]:
        """Return the commands that cannot be started now because they conflict with a running command.

        The result maps a command's text, such as ``leave n2``, to the reason. Commands for the nodes in ``names`` are
        considered.
        """
        commands = [
            Command("add"),
            *(Command(verb, (name,)) for name in names for verb in ("restart", "leave", "remove")),
        ]
        running = self.stepwise.values()
        return {command.text: why for command in commands if (why := conflict(command, running))}

    @property
    def stepwise(self) -> dict[asyncio.Task[Any], Command]:
        """The running restarts and membership changes, keyed by their asyncio tasks. They should not be interrupted."""
        return {task: click.command for task, click in self._running.items() if click.command.verb in STEPWISE}

    async def run(self, command: Command) -> Result:
        """Run a command and wait for it. If the calling task is cancelled, the command is interrupted."""
        if why := conflict(command, self.stepwise.values()):
            return Result(False, (why,))
        task = asyncio.current_task()
        assert task is not None, "a coroutine runs without a task"
        began = Click(command, time.time())

        async def show(progress: str) -> None:
            click = msgspec.structs.replace(began, progress=progress)
            if self._running.get(task) != click:
                self._running[task] = click
                await self._on_change()

        try:
            await show("")
            result = await _run_command(self._run_dir, command, show)
            self._finished = (msgspec.structs.replace(began, result=result),)
        finally:
            del self._running[task]
        await self._on_change()
        return result


async def _run_command(run_dir: RunDir, command: Command, show: Callable[[str], Awaitable[None]]) -> Result:
    words = [*module_command("dkv_harness"), "--dir", str(run_dir.path), "-o", "json", command.verb, *command.nodes]
    if command.group is not None:
        words += ["--group", str(command.group)]
    process = await asyncio.create_subprocess_exec(
        *words,
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.PIPE,
        env={**os.environ, PROGRESS_VARIABLE: "1"},
        limit=LINE_BYTES_MAX,
        start_new_session=True,  # A Ctrl-C in the terminal must reach only the server.
    )
    assert process.stdout is not None, "the process has no pipe for stdout"
    last = b""
    try:
        async for last in process.stdout:
            with suppress(KeyError, TypeError, ValueError):
                await show(json.loads(last)["progress"])
        await process.wait()
    finally:
        if process.returncode is None:
            process.terminate()
    try:
        answer = json.loads(last)
        return Result(answer["ok"], tuple(answer["done"] if answer["ok"] else [answer["error"]]))
    except KeyError, ValueError:
        return Result(False, (f"the command ended with exit code {process.returncode} and said nothing",))

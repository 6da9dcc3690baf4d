"""Runs the commands that give a verdict, such as ``chaos`` and ``check``, and makes them exit with the right code.

Invariant: exit code 1 always means that the system under test violated a check. Python itself exits with 1 after a
traceback, and so do libraries that cannot write their output, and a script would take that for a violation. So all
other failures are caught here and get another code.
"""

import json
import sys
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import NoReturn

import click

from dkv.errors import VerdictExit
from dkv_harness.errors import AdapterBug, AdapterCode, HarnessError, UsageError, explained
from dkv_harness.history.records import Validity
from dkv_harness.runtime.masking import hide_arguments, masked

VERDICTS = {
    Validity.VALID: VerdictExit.VALID,
    Validity.INVALID: VerdictExit.INVALID,
    Validity.UNKNOWN: VerdictExit.UNKNOWN,
}


class Results:
    """Tracks whether a command could write all its results, such as its verdict and its reports."""

    def __init__(self) -> None:
        self.whole = True
        """Whether everything was written so far."""

    @contextmanager
    def writing(self, what: str) -> Iterator[None]:
        """A context manager for writing one result, such as a report. ``what`` names the result in the error message.

        If the block fails, the failure is recorded and printed, and the command continues.
        """
        try:
            yield
            sys.stdout.flush()
        except (HarnessError, OSError) as error:
            self.whole = False
            why = explained(error) if isinstance(error, OSError) else error
            with suppress(OSError):  # stderr may be unwritable too (a full disk).
                print(f"dkv-harness: {what} could not be written: {why}", file=sys.stderr)

    def code(self, verdict: int) -> int:
        """Return the command's exit code, given the exit code ``verdict`` that the test result calls for.

        If a result could not be written, TROUBLE is returned instead. But a ``verdict`` that reports a violation is
        never replaced.
        """
        return verdict if self.whole or verdict == VerdictExit.INVALID else VerdictExit.TROUBLE


def wants_json(context: click.Context, output: str | None) -> bool:
    """Whether to print JSON. The subcommand's ``-o`` (``output``) overrides an ``-o`` given before the subcommand."""
    return (output or (context.obj or {}).get("output")) == "json"


def ended(work: Callable[[bool], int], as_json: bool) -> NoReturn:
    """Run ``work`` and exit the process with the code that it returns.

    If it raises an exception, print a message and exit with an error code. That code is never 1, which is reserved for
    a violated check.
    """
    hide_arguments(sys.argv[1:])
    try:
        code = work(as_json)
        sys.stdout.flush()  # A failure to write the printed output must be caught here too.
        sys.exit(code)
    except HarnessError as error:
        found, sentence = error.exit_code if isinstance(error, UsageError) else VerdictExit.TROUBLE, str(error)
    except KeyboardInterrupt:
        found = VerdictExit.INTERRUPTED
        sentence = "interrupted: every process was ended; unfinished work was not judged"
    except Exception as error:
        found, sentence = VerdictExit.TROUBLE, _unexpected(error)
    with suppress(OSError):  # If the message cannot be written either, only the exit code reports the failure.
        if as_json:
            print(json.dumps({"ok": False, "error": masked(sentence), "exit_code": found}), flush=True)
        else:
            print(f"dkv-harness: {masked(sentence)}", file=sys.stderr)
    sys.exit(found)


def _unexpected(error: Exception) -> str:
    """Return the message for an unexpected exception. If it is a bug, also print the traceback."""
    in_adapter = str(error) if isinstance(error, AdapterBug) else _raised_in_adapter(error)
    if not in_adapter and isinstance(error, OSError):
        return f"something could not be written or read: {explained(error)}"
    print(masked("".join(traceback.format_exception(error))), end="", file=sys.stderr)
    if in_adapter:
        return f"the adapter failed, so there is no verdict on the nodes: {in_adapter}"
    return f"the testbed itself failed, so there is no verdict on the nodes: {error!r}"


def _raised_in_adapter(error: Exception) -> str:
    """If an adapter's method raised the error, return a message that names the method. Otherwise return "".

    An adapter is the class through which the testbed runs a system other than dkv.
    """
    for frame, line in traceback.walk_tb(error.__traceback__):
        if isinstance(owner := frame.f_locals.get("self"), AdapterCode):
            return (
                f"{type(owner).__name__}.{frame.f_code.co_name} ({frame.f_code.co_filename}, line {line}) raised "
                f"{error!r}; fix the adapter, or raise Unknown there if an unexpected reply caused it"
            )
    return ""

"""The errors with which a subcommand of ``dkv-harness`` can end, each with an exit code that scripts may rely on."""

import errno
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from dkv.errors import VerbExit
from dkv_harness.runtime.masking import masked


class HarnessError(Exception):
    """The base of all expected errors. The message tells the user what happened, what it means and what to do."""

    exit_code = VerbExit.REFUSED


class Refused(HarnessError):
    """The command was not carried out, or definitely failed."""


class Undecided(HarnessError):
    """The command was begun, but its outcome is unknown. ``dkv-harness status`` shows the cluster's present state."""

    exit_code = VerbExit.UNKNOWN


class UsageError(HarnessError):
    """The command line asks for something that does not exist."""

    exit_code = VerbExit.USAGE


class AdapterCode:
    """A marker base class, by which ``dkv_harness.exits`` recognizes an adapter's methods in a traceback."""


class AdapterBug(Exception):
    """Raised if an adapter (the class that runs another system under test) violates its interface contract.

    It is not a HarnessError, because polling loops catch HarnessError and retry.
    """


_MEANINGS = {
    errno.EACCES: "no permission: it belongs to another user, or must not be written to",
    errno.EPERM: "no permission: it belongs to another user, or must not be written to",
    errno.EROFS: "that file system is read-only",
    errno.ENOSPC: "no space is left on that disk",
    errno.EDQUOT: "the quota of that disk is used up",
    errno.ENOTDIR: "a part of its path is a file, not a folder",
    errno.EEXIST: "there is a file of that name, and no folder",
    errno.ENOENT: "there is no such file or folder",
    errno.EMFILE: "too many files are open: `ulimit -n` shows the limit",
    errno.ENAMETOOLONG: "the name is too long",
}


@contextmanager
def in_words() -> Iterator[None]:
    """Within the block, turn an OSError into a Refused with a plain message."""
    try:
        yield
    except OSError as error:
        raise Refused(explained(error)) from error


def explained(error: OSError, folder: Path | None = None) -> str:
    """Describe an OSError: which file it is about, and what is wrong.

    The error of a failed write names no file. The message then names ``folder``, if that is given.
    """
    what = _MEANINGS.get(error.errno or 0, error.strerror or str(error) or type(error).__name__)
    place = error.filename or folder
    return f"{place}: {what}" if place else f"a file could not be written or read: {what}"


class NodeDied(Refused):
    """A node's process ended while a command waited for it. The message includes the last lines of its log."""

    def __init__(self, name: str, exit_code: int | None, log_lines: list[str]) -> None:
        self.name = name
        self.exit_code_of_node = exit_code
        self.log_lines = log_lines
        log = "\n".join(f"  {masked(line)}" for line in log_lines) or "  (it logged nothing)"
        super().__init__(f"{name} ended {describe_exit(exit_code)} while it was waited for; its last log lines:\n{log}")


def describe_exit(exit_code: int | None) -> str:
    """Describe a ``Popen.returncode``. A negative one is the number of a signal."""
    if exit_code is None:
        return "in an unknown way"
    return f"by signal {-exit_code}" if exit_code < 0 else f"with exit code {exit_code}"


def how_to_install(extra: str) -> str:
    """Return the advice on how to install a missing optional dependency group (a pip extra).

    The advice is to install from dkv's source checkout. dkv is not published in any package index, so ``pip install
    dkv`` might install an unrelated project.
    """
    return f"run `pip install '.[{extra}]'` in the checkout of dkv"

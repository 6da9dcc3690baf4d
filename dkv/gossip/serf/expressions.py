"""Regular expressions in Go's syntax, as Serf's query filters and ``serf members -tag`` use them.

The expressions come from the network, and Python's ``re`` backtracks: forty characters can keep it busy for an hour.
RE2 has Go's syntax and searches in time linear in the text. This module is the only one that imports it.
"""

from typing import Final

EXPRESSION_CHARACTERS_MAX: Final = 1024
"""The maximum length of a regular expression, which limits the time to parse it.

An entire Serf query may have at most 1,024 bytes, so its expressions cannot be longer than this anyway.
"""

STATES_MAX: Final = 1000
"""The maximum number of RE2 instructions in a compiled expression, which limits the search time per byte.

A literal letter compiles to one instruction, and ``.`` compiles to eight.
"""

MEMORY_BYTES_MAX: Final = 64 * 1024
"""The memory limit of one compiled expression. The RE2 module caches the last 128, which take at most 8 MiB."""


class BadExpression(ValueError):
    """The expression is invalid, or exceeds a limit. The text is the reason."""


class Expression:
    """A compiled regular expression. The constructor raises ``BadExpression``.

    ``states`` is the size of the compiled expression, in RE2 instructions, and may be at most ``states_max``. A caller
    can lower ``states_max`` to limit the total size of several expressions.
    """

    def __init__(self, pattern: str, *, states_max: int = STATES_MAX) -> None:
        import re2  # Imported here, because most nodes never see a filter, and start sooner without the library.

        if len(pattern) > EXPRESSION_CHARACTERS_MAX:
            raise BadExpression("the regular expression is too long")
        options = re2.Options()
        options.max_mem = MEMORY_BYTES_MAX
        options.log_errors = False  # Standard error is the node's log, which has JSON lines only.
        options.never_capture = True
        try:
            self._compiled = re2.compile(pattern.encode(), options)
        except re2.error as error:
            raise BadExpression(f"RE2 refuses it: {error}") from None
        self.states: int = self._compiled.programsize
        if self.states > states_max:
            raise BadExpression("the regular expression is too large")

    def found_in(self, text: str) -> bool:
        """Return whether the expression matches anywhere in ``text``."""
        return self._compiled.search(text.encode()) is not None

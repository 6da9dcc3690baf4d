"""The entry point of ``dkv-harness`` and ``python -m dkv_harness``."""

import gc
import sys
from typing import Any

gc.disable()  # Collections during the imports would find nothing. ``verbs`` enables them again.

from dkv_harness.cli.main import verbs  # noqa: E402
from dkv_harness.errors import explained  # noqa: E402
from dkv_harness.runtime import signals, terminal  # noqa: E402


def main() -> None:
    """Run the subcommand that the command line names, and exit with its exit code."""
    terminal.prepare()
    signals.install()
    code: Any = 0
    try:
        try:
            verbs(prog_name="dkv-harness")
        except SystemExit as end:
            code = end.code
        # Flush here: Python would do it at exit, but report a failure with its own message and exit code.
        sys.stdout.flush()
    except OSError as error:
        print(f"dkv-harness: {explained(error)}", file=sys.stderr)
        code = code or 1
    sys.exit(code)


if __name__ == "__main__":
    main()

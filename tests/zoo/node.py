"""``python -m tests.zoo.node --mutant NAME serve …``: one mutant of our node, run by ``dkv``'s own program.

Without ``--mutant`` it is the node as it is. With ``--watch`` it is too, but says (once each) when it comes to the
functions that some mutant replaces.
"""

import gc
import os
import sys
from pathlib import Path

from dkv.errors import VerdictExit
from dkv.runtime import reload_signals

SCORE_FOLDER = "ZOO_SCORE_FOLDER"
"""The environment variable that leads a node to its score."""


def carry(folder: str) -> None:
    """Apply the mutants that the score in this folder lists, and record their effects there."""
    reload_signals.ignore()
    _import_node()
    apply_carried(folder)


def apply_carried(folder: str) -> None:
    """Like ``carry``, for any process. The testbed needs it for the mutants of the Python client."""
    from tests.zoo import effects
    from tests.zoo.mutants import SCORED

    effects.recorder.path = Path(folder, effects.EFFECTS)
    try:
        for name in Path(folder, effects.CARRIED).read_text().split():
            SCORED[name].apply()
    except AssertionError as error:  # Python would only warn of it, and start a node without the mutant.
        sys.exit(str(error))


def _import_node() -> None:
    gc.disable()  # These two lines make the imports as quick as in ``dkv serve``.
    os.environ.setdefault("SSL_CERT_FILE", os.devnull)
    import dkv.node.node  # noqa: F401 - all imports precede the patches, so a forked mutant is the same as a started one


def main() -> None:
    """Exit code 64 for a mutant that there is not; else dkv's own."""
    _import_node()
    from tests.zoo.mutant import watching
    from tests.zoo.mutants import MUTANTS, SCORED

    arguments = sys.argv[1:]
    if arguments[:1] == ["--mutant"]:
        name = arguments[1] if len(arguments) > 1 else ""
        if name not in MUTANTS | SCORED:
            print(f"no mutant is called {name!r}: there are {', '.join(MUTANTS)}", file=sys.stderr)
            sys.exit(VerdictExit.USAGE)
        (MUTANTS | SCORED)[name].apply()
        arguments = arguments[2:]
    elif arguments[:1] == ["--watch"]:
        watching(MUTANTS.values()).apply()
        arguments = arguments[1:]
    from dkv.cli.main import program

    program(args=arguments, prog_name="dkv")


if __name__ == "__main__":
    main()

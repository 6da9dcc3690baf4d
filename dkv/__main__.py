"""``python -m dkv`` and the command ``dkv``."""

import gc
import sys


def main() -> None:
    """Run ``dkv``, without collecting garbage during its imports. That would take a fifth of a short command's time."""
    gc.disable()  # ``program`` enables it again.
    if sys.argv[1:2] == ["serve"]:  # Before the imports, which take most of a node's start.
        from dkv.runtime import reload_signals

        reload_signals.ignore()
    from dkv.cli import main as command

    command.main()


if __name__ == "__main__":
    main()

"""``python -m dkv`` and the command ``dkv``."""

import sys

from dkv.runtime import reload_signals

if sys.argv[1:2] == ["serve"]:  # Before the imports, which take most of a node's start.
    reload_signals.ignore()

from dkv.cli.main import main

if __name__ == "__main__":
    main()

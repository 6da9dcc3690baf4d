"""The entry point of ``python -m dkv`` and of the command ``dkv``.

Some settings must be in effect while the other modules are imported, so they are made before ``main`` is imported.
"""

import gc
import sys

gc.disable()  # Collections during the imports take a fifth of a short command's time. ``program`` enables them again.
if sys.argv[1:2] == ["serve"]:  # The imports take most of a node's start.
    from dkv.runtime import reload_signals

    reload_signals.ignore()

from dkv.cli.main import main  # noqa: E402

if __name__ == "__main__":
    main()

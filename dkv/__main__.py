"""The entry point of ``python -m dkv`` and of the command ``dkv``.

Some settings must be in effect while the other modules are imported, so they are made before ``main`` is imported.
"""

import gc
import sys

ONE_REQUEST = ("get", "set", "delete", "incr", "renew")
"""The commands in which every import is lazy. They use a third of the client, and end within moments.

In other programs the client imports its modules at once, because a daemon may be unable to read them later.
"""
USED_WITHIN_TIMEOUT = ("dkv.client.kernel", "dkv.client.transport", "httptools")
"""The modules that every request needs. A lazy import of them would count towards ``--timeout``."""

gc.disable()  # Collections during the imports take a fifth of a short command's time. ``program`` enables them again.
if sys.argv[1:2] == ["serve"]:  # The imports take most of a node's start.
    from dkv.runtime import reload_signals

    reload_signals.ignore()
elif sys.argv[1:2] and sys.argv[1] in ONE_REQUEST:
    sys.set_lazy_imports_filter(lambda importer, name, names: not name.startswith(USED_WITHIN_TIMEOUT))
    sys.set_lazy_imports("all")

from dkv.cli.main import main  # noqa: E402

if __name__ == "__main__":
    main()

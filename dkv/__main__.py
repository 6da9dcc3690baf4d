"""The entry point of ``python -m dkv`` and of the command ``dkv``.

Some settings must be in effect while the other modules are imported, so they are made before ``main`` is imported.
"""

import gc
import locale
import os
import sys


def _ignores_locale() -> bool:
    """Whether Python reads arguments and paths as UTF-8, as it does by default, although the user's are not."""
    is_chosen = "utf8" in sys._xoptions or os.environ.get("PYTHONUTF8")
    if is_chosen or os.name != "posix" or locale.setlocale(locale.LC_CTYPE) in ("C", "POSIX"):
        return False
    return locale.getencoding().upper() != "UTF-8"


if _ignores_locale():
    os.execv(sys.executable, [sys.executable, "-X", "utf8=0", *sys.orig_argv[1:]])

gc.disable()  # Collections during the imports take a fifth of a short command's time. ``program`` enables them again.
if sys.argv[1:2] == ["serve"]:  # The imports take most of a node's start.
    from dkv.runtime import reload_signals

    reload_signals.ignore()

from dkv.cli.main import main  # noqa: E402

if __name__ == "__main__":
    main()

"""The encoding of the user's locale, which Python 3.15 ignores by default."""

import locale
import os
import sys


def is_ignored() -> bool:
    """Whether Python uses UTF-8 for arguments, paths and output, although the user's locale has another encoding."""
    is_chosen = "utf8" in sys._xoptions or os.environ.get("PYTHONUTF8")
    if is_chosen or os.name != "posix" or locale.setlocale(locale.LC_CTYPE) in ("C", "POSIX"):
        return False
    return locale.getencoding().upper() != "UTF-8"

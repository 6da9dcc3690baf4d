"""Finds environment variables that start with ``DKV_`` but match no setting, such as typos. Does no I/O."""

import difflib
import re
from collections.abc import Mapping
from typing import Final

from dkv.config import VARIABLES

PREFIX: Final = "DKV_"

OF_OTHER_COMMANDS: Final = re.compile(
    r"DKV_(NODES|LOCK_NAME|LOCK_TOKEN|RUN_DIR|COMPILE|CHECKOUT|WHEEL|(HARNESS|BENCH)_\w+)"
)
"""Matches the ``DKV_`` environment variables that are meant for the client commands, the testbed or the build.

A node may inherit them from the shell, and must not report them as misspelt settings.
"""

_OF_A_SERVICE: Final = re.compile(r"\w+_(SERVICE_(HOST|PORT(_\w+)?)|PORT_\d+_(TCP|UDP|SCTP)(_PROTO|_PORT|_ADDR)?)")
_SERVICE_URL: Final = re.compile(r"(tcp|udp|sctp)://")
"""Matches values such as ``tcp://10.0.0.1:80``, which Kubernetes puts into a ``NAME_PORT`` variable for every service.

If a service is named ``dkv`` or ``dkv-client``, its variables start with ``DKV_`` and look like misspelt settings.
``_OF_A_SERVICE`` recognizes most of them by name. That does not work for ``NAME_PORT``: only the value distinguishes it
from a user's mistake such as ``DKV_REST_PORT=7400``.
"""


def misspelt(environ: Mapping[str, str]) -> list[str]:
    """Return a warning for each unknown ``DKV_`` variable. Each warning suggests the most similar setting name.

    The warnings omit the variables' values, because those may be secret.
    """
    known = [variable.removeprefix(PREFIX) for variable in VARIABLES.values()]
    warnings = []
    for name, value in sorted(environ.items()):
        if value and name.upper().startswith(PREFIX) and not _is_known(name, value):
            (nearest,) = difflib.get_close_matches(name.upper().removeprefix(PREFIX), known, n=1, cutoff=0)
            warnings.append(f"the variable {name!a} is not a setting, and is ignored: the nearest is {PREFIX}{nearest}")
    return warnings


def _is_known(name: str, value: str) -> bool:
    if name in VARIABLES.values() or OF_OTHER_COMMANDS.fullmatch(name) or _OF_A_SERVICE.fullmatch(name):
        return True
    return name.endswith("_PORT") and _SERVICE_URL.match(value) is not None

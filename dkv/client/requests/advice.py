"""Rewrites the advice in an error message for Python callers. Nodes word it for HTTP callers and the command
``dkv``.
"""

import re
from typing import Final

from dkv.errors import DkvError

WAIT_LONGER: Final = "To wait longer for it, give a larger timeout=, or None to wait for ever."

_IN_PYTHON: Final = {
    r"Ask with wait=SECONDS to be given it in turn\.$": WAIT_LONGER,
    r"You are number \d+ in the queue; ask again within \S+ s to keep your place\.$": WAIT_LONGER,
    r"send the header Authorization: Bearer TOKEN, or give dkv": "give a Python client token=, or dkv",
    r"write https://, or give dkv": "write https://, or give a Python client ca=, or dkv",
    r"see --tls-ca, and that": "see --tls-ca or a Python client's ca=, and that",
}
"""Rewrites for the advice in nodes' error messages: each regular expression maps to its wording for Python callers.

The replacements still mention command-line flags, because the command ``dkv`` uses the Python client and prints these
messages too. Released clients contain these patterns, so nodes must not change the wording that the patterns match.
"""


def in_python(error: DkvError) -> DkvError:
    """Make the message of ``error`` name Python's arguments, and return ``error``."""
    for pattern, advice in _IN_PYTHON.items():
        error.message = re.sub(pattern, advice, error.message)
    error.args = (error.message,)
    return error

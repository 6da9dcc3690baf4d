"""Finds the folder of a key, for ``dkv top``, ``dkv du`` and the log. Pure.

A folder ends at ``/`` or ``:``, the two usual separators, so that nobody has to say which one a cluster uses.
"""


def folder_of(key: str, start: int = 0) -> str:
    """Return the key up to and including its first separator at or after ``start``, or "" if it has none."""
    slash_at = key.find("/", start)
    colon_at = key.find(":", start)
    separator_at = colon_at if slash_at < 0 or 0 <= colon_at < slash_at else slash_at
    return key[: separator_at + 1]

"""HTTP conditional requests (RFC 9110 §13) on keys, with a key's revision as its entity tag. Pure.

A conditional write becomes the equivalent compare-and-set, and so is decided when the log is applied. A condition that
no single revision can express (a list of tags, ``If-Match: *`` for a PUT) is refused. Invariant: no condition on a
write is ignored.

A read compares the tags with the revision that it found. Keys have no dates, so a read ignores ``If-Modified-Since``
and ``If-Unmodified-Since`` (§13.1.3, §13.1.4). Only whole values are served, so it also ignores ``Range`` and
``If-Range`` (§14.2).
"""

import re
from collections.abc import Iterable
from typing import Final

import msgspec

from dkv.errors import BadRequest
from dkv.kv.commands import REVISION_MAX

ANY: Final = "*"

NEVER: Final = REVISION_MAX
"""The ``cas`` used for tags that cannot match. No key ever reaches this revision, so the write fails."""

_TAG: Final = r'(?:W/)?"[\x21\x23-\x7e]*"'
_TAGS: Final = re.compile(rf"{_TAG}(?:[ \t]*,[ \t]*{_TAG})*", re.ASCII)
_EACH: Final = re.compile(_TAG, re.ASCII)
_REVISION: Final = re.compile(r'"([1-9]\d{0,15})"', re.ASCII)


class ReadCondition(msgspec.Struct, frozen=True, gc=False):
    """The tags in the two conditional headers of a GET. An empty set means that the header is absent."""

    if_match: frozenset[str]
    if_none_match: frozenset[str]

    def fails(self, revision: int) -> bool:
        """Whether to answer 412, because ``If-Match`` does not match this revision."""
        return bool(self.if_match) and self.if_match.isdisjoint((ANY, f'"{revision}"'))

    def is_known(self, revision: int) -> bool:
        """Whether to answer 304, because the client has this value.

        Weak tags count here, since a compressing proxy turns our tags into weak ones.
        """
        return not self.if_none_match.isdisjoint((ANY, f'"{revision}"', f'W/"{revision}"'))


def of_read(if_match: str | None, if_none_match: str | None) -> ReadCondition:
    """Parse the conditional headers of a read. Raises ``BadRequest`` for a malformed tag."""
    return ReadCondition(_tags("If-Match", if_match), _tags("If-None-Match", if_none_match))


def of_write(if_match: str | None, if_none_match: str | None, *, deletes: bool) -> int | None:
    """Translate the conditional headers of a write into a ``cas``. Raises ``BadRequest`` if one revision cannot express
    them.

    Returns None for ``If-Match: *`` on a DELETE, whose result says whether the key existed.
    """
    if if_match is None:
        if _tags("If-None-Match", if_none_match) == {ANY}:
            return 0
        raise BadRequest(
            "In a write, If-None-Match must be *, which writes only if the key is absent. To write only if the key is "
            'at a given revision, send If-Match: "REVISION".'
        )
    if if_none_match is not None:
        raise BadRequest("If-Match and If-None-Match exclude each other in a write; send one of them.")
    tags = _tags("If-Match", if_match)
    if tags == {ANY}:
        if deletes:
            return None
        raise BadRequest(
            'PUT does not support If-Match: *. Send If-Match: "REVISION", with the revision that GET returns.'
        )
    revisions = _revisions(tags)
    if len(revisions) > 1:
        raise BadRequest("In a write, If-Match can name one revision only; GET returns the current one as ETag.")
    return revisions.pop() if revisions else NEVER


def _tags(name: str, text: str | None) -> frozenset[str]:
    if text is None:
        return frozenset()
    if text == ANY:
        return frozenset((ANY,))
    if _TAGS.fullmatch(text) is None:
        raise BadRequest(f'{name} is {text[:100]!r}; it must be a revision in double quotes, such as "42", or *.')
    return frozenset(_EACH.findall(text))


def _revisions(tags: Iterable[str]) -> set[int]:
    """Return the revisions that these entity tags stand for.

    Weak tags are ignored, because ``If-Match`` uses the strong comparison (RFC 9110 §13.1.1). Tags that are not in
    dkv's format are ignored too.
    """
    found = (_REVISION.fullmatch(tag) for tag in tags)
    return {min(int(match[1]), NEVER) for match in found if match}

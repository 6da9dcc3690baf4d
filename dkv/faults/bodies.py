"""Validates the JSON bodies of requests to the fault port."""

from typing import Any

import msgspec

from dkv.errors import BadRequest


def understood[T](document: Any, kind: type[T]) -> T:
    """Convert ``document`` to the type ``kind``. Raises ``BadRequest`` with the reason."""
    try:
        return msgspec.convert(document, kind)
    except msgspec.ValidationError as error:
        raise BadRequest(f"{error}. No fault was changed.") from None

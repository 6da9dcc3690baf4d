"""A fast constructor of named tuples, for code that makes one for each entry or change."""

from typing import Any, Final

new_tuple: Final[Any] = tuple.__new__
"""``new_tuple(Kind, fields)`` equals ``Kind(*fields)`` if all fields are given, but needs no interpreter frame."""

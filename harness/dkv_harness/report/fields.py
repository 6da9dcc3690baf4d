"""Formats the fields of a manifest, of a verdict's statistics and of a check's detail as readable text. Pure.

A field's unit is taken from the end of its name, so a new field needs no entry in this module.
"""

from collections.abc import Mapping
from contextlib import suppress
from datetime import datetime
from typing import Any

LABELS = {
    "git": "commit",
    "tls": "TLS",
    "fuse": "FUSE",
    "leaders": "leaders seen",
    "latest_s": "longest delay",
    "by": "checked by",
}
"""Readable labels for the fields whose own names a reader would not understand."""


def rows(fields: Mapping[str, Any]) -> list[tuple[str, str]]:
    """Return a label and a text for each field that has a value."""
    return [(_label(str(name)), text) for name, value in fields.items() if (text := in_words(value, str(name)))]


def in_words(value: Any, name: str = "") -> str:
    """Format the value of the field ``name``, or return "" if it has none."""
    match value:
        case None:
            return ""
        case bool():
            return "yes" if value else "no"
        case int() | float():
            return _quantity(value, name)
        case Mapping():
            return ", ".join(f"{label} {text}" for label, text in rows(value))
        case list() | tuple():
            is_nested = any(isinstance(each, Mapping | list | tuple) for each in value)
            return ("; " if is_nested else " ").join(in_words(each, name) or "none" for each in value)
        case str() if name == "began":
            with suppress(ValueError):
                return f"{datetime.fromisoformat(value):%Y-%m-%d %H:%M:%S %Z}"
    return str(value)


def _label(name: str) -> str:
    return LABELS.get(name) or name.removesuffix("_per_s").removesuffix("_s").removesuffix("_bytes").replace("_", " ")


def _quantity(value: float, name: str) -> str:
    if name.endswith("_bytes"):
        power = sum(value >= 1024**each for each in (1, 2, 3))
        return f"{round(value / 1024**power, 1):g} {('B', 'KiB', 'MiB', 'GiB')[power]}"
    unit = " per second" if name.endswith("_per_s") else " s" if name.endswith("_s") else ""
    return f"{round(value, 3):,}{unit}"

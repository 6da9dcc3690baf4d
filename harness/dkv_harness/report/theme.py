"""The stylesheet that all pages of the testbed share, with their fonts, colours and dark mode."""

import re
from functools import cache
from importlib import resources


@cache
def asset(package: str, name: str) -> str:
    """Read a file of a package's folder ``assets``."""
    return (resources.files(package) / "assets" / name).read_text("utf-8")


def stylesheet(layout: str = "") -> str:
    """Return the shared stylesheet, followed by one page's own rules."""
    return asset(__package__, "theme.css") + layout


def standalone(image: str) -> str:
    """Replace the CSS variables in an SVG with their values for the light theme, so that any image viewer can
    show it.
    """
    values = dict(re.findall(r"(--[\w-]+): (?:light-dark\()?(#\w+|[^;]+)", stylesheet()))
    return re.sub(r"var\((--[\w-]+)\)", lambda found: values.get(found[1], found[0]), image)

"""Reads EDN, the Clojure notation of Jepsen's and Knossos' histories, into Python values.

One regular expression splits the text into tokens, and a stack puts them together. There is no recursion, so no file
can exhaust Python's stack. Invariant: text that is not understood raises ``EdnError`` with its line; nothing is
guessed.

Keywords become ``Keyword``, symbols ``Symbol`` and tagged literals ``Tagged``. Lists and vectors become tuples, sets
become frozensets, ratios become floats, and characters become strings. Maps become dicts, except that a map inside a
key or a set becomes a frozenset of pairs, which is hashable.

No library is used, because those on PyPI are unfinished or, like edn-format, two orders of magnitude slower.
"""

import json
import re
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from dkv_harness.history.limits import LEVELS_MAX, TOO_DEEP

TOKEN = re.compile(
    r"""(?:[\s,]+|;[^\n]*)*+(?:               # white space, comments, and then
    (?P<string>"(?:[^"\\]++|\\.)*+")
    |(?P<open>\#\{|[\[({])|(?P<close>[\])}])
    |(?P<discard>\#_)
    |(?P<symbolic>\#\#-?[A-Za-z]+)
    |(?P<tag>\#:?[A-Za-z:][^\s,"\[\](){};]*)
    |(?P<meta>\^)
    |(?P<quote>')
    |(?P<character>\\(?:u[0-9a-fA-F]{4}|[a-z]{2,}|.))
    |(?P<atom>[^\s,"\[\](){};\#^'\\][^\s,"\[\](){};\\]*)
    |\Z|(?P<unreadable>.))""",
    re.VERBOSE | re.DOTALL,
)
INTEGER = re.compile(r"[+-]?\d+N?\Z")
FLOAT = re.compile(r"[+-]?\d+(\.\d*)?([eE][+-]?\d+)?M?\Z")
RATIO = re.compile(r"[+-]?\d+/\d+\Z")
NUMBER_START = re.compile(r"[+-]?\d")
NUMBER_CHARACTERS_MAX = 4300
"""The longest number that is accepted. It is Python's own limit for integers, whose conversion takes quadratic time."""
STRING_ESCAPES = {"t": "\t", "r": "\r", "n": "\n", "\\": "\\", '"': '"', "b": "\b", "f": "\f"}
CHARACTERS = {"newline": "\n", "space": " ", "tab": "\t", "return": "\r", "backspace": "\b", "formfeed": "\f"}
CONSTANTS = {"nil": None, "true": True, "false": False}
SYMBOLIC = {"##Inf": float("inf"), "##NaN": float("nan")}
PREFIXES = frozenset({"open", "tag", "discard", "meta"})
SHORT = 3
CLOSERS = {"[": "]", "(": ")", "{": "}", "#{": "}"}
ROW_LEVELS = 3
"""The number of nesting levels that the structure of a history file adds around an operation's value.

The three levels are the vector of all rows, the tag of a Clojure record, and the row's own map.
"""


class EdnError(ValueError):
    """Raised for text that is not valid EDN. The message has the line."""


class Keyword(str):
    """An EDN keyword: ``:ok`` is ``Keyword("ok")``.

    It compares equal to the plain string, so one lookup table works for both keywords and strings.
    """

    __slots__ = ()

    def __repr__(self) -> str:
        return f":{self}"


class Symbol(str):
    """An EDN symbol, which is a bare word."""

    __slots__ = ()


@dataclass(frozen=True, slots=True)
class Tagged:
    """An EDN tagged literal, ``#tag value``. The tag is not interpreted."""

    tag: str
    value: Any


class Map(dict[Any, Any]):
    """An EDN map that remembers the ``line`` in which it begins, for error messages."""

    __slots__ = ("line",)
    line: int


@dataclass(slots=True)
class _Frame:
    """An entry of the parser's stack.

    It is either an open collection, or a prefix (``#tag``, ``#_``, ``^``) whose value has not been read yet.
    """

    opener: str
    line: int
    items: list[Any]


def read_all(text: str, levels_max: int = LEVELS_MAX + ROW_LEVELS) -> Iterator[Any]:
    """Yield the top-level values of ``text``. Raises EdnError."""
    stack: list[_Frame] = []
    known: dict[str, Any] = {}  # A cache, because short atoms and keywords recur.
    line = 1
    counted = 0
    for found in TOKEN.finditer(text):
        kind = found.lastgroup
        if kind is None:
            break
        token = found[kind]
        if kind == "atom" and token in known:
            value = known[token]
        elif kind == "quote":
            continue
        else:
            start = found.start(kind)
            line = line + text.count("\n", counted, start)
            counted = start
            if kind in PREFIXES:
                stack.append(_Frame(token, line, []))
                if len(stack) > levels_max:
                    raise EdnError(f"line {line}: {TOO_DEEP}")
                continue
            if kind == "unreadable":
                raise EdnError(f"line {line}: cannot read {text[start : start + 20]!r}")
            value = _closed(stack, token, line) if kind == "close" else _scalar(kind, token, line)
            if kind == "atom" and (len(token) <= SHORT or token[0] == ":"):
                known[token] = value
        if stack and stack[-1].opener in CLOSERS:
            stack[-1].items.append(value)
        else:
            yield from _placed(stack, value)
    if stack:
        raise EdnError(f"line {stack[-1].line}: {stack[-1].opener!r} is never closed")


def _placed(stack: list[_Frame], value: Any) -> Iterator[Any]:
    """Attach a fully parsed value to the parser's stack, or yield the value if it is at the top level.

    Pending prefixes, such as ``#tag``, are applied to the value first. Then it is added to the innermost open
    collection.
    """
    while stack:
        frame = stack[-1]
        if frame.opener in CLOSERS:
            frame.items.append(value)
            return
        # After ``^``, the first value is metadata and is ignored. The value that it describes comes next.
        if frame.opener == "^" and not frame.items:
            frame.items.append(value)
            return
        stack.pop()
        if frame.opener == "#_":
            return
        if frame.opener.startswith("#:") and isinstance(value, Map):
            value = _qualified(value, frame.opener[2:])
        elif frame.opener != "^":
            value = Tagged(frame.opener[1:], value)
    yield value


def _qualified(value: Map, namespace: str) -> Map:
    """Expand a namespaced map: ``#:a{:b 1}`` is ``{:a/b 1}``."""
    found = Map(
        (Keyword(f"{namespace}/{key}") if isinstance(key, Keyword) and "/" not in key else key, item)
        for key, item in value.items()
    )
    found.line = value.line
    return found


def _closed(stack: list[_Frame], token: str, line: int) -> Any:
    frame = stack.pop() if stack else None
    if frame is None or CLOSERS.get(frame.opener) != token:
        raise EdnError(f"line {line}: {token!r} has no opening bracket")
    items = frame.items
    if frame.opener == "#{":
        return frozenset(map(freeze, items))
    if frame.opener != "{":
        return tuple(items)
    if len(items) % 2:
        raise EdnError(f"line {line}: a map has a key that has no value")
    try:
        found = Map(zip(items[::2], items[1::2], strict=True))
    except TypeError:  # A key is a map, or contains one.
        found = Map((freeze(key), value) for key, value in zip(items[::2], items[1::2], strict=True))
    found.line = frame.line
    return found


def _scalar(kind: str, token: str, line: int) -> Any:
    if kind == "string":
        return _string(token, line) if "\\" in token else token[1:-1]
    if kind == "symbolic":
        return SYMBOLIC.get(token, float("-inf"))
    if kind == "character":
        name = token[1:]
        return chr(int(name[1:], 16)) if len(name) == 5 and name[0] == "u" else CHARACTERS.get(name, name)
    if token[0] == ":":
        return Keyword(token[1:])
    if token in CONSTANTS:
        return CONSTANTS[token]
    if len(token) > NUMBER_CHARACTERS_MAX and NUMBER_START.match(token):
        raise EdnError(f"line {line}: a number has more than {NUMBER_CHARACTERS_MAX:,} characters, which is the limit")
    if INTEGER.match(token):
        return int(token.rstrip("N"))
    if FLOAT.match(token):
        return float(token.rstrip("M"))
    if RATIO.match(token):
        above, below = map(int, token.split("/"))
        if below == 0:
            raise EdnError(f"line {line}: {token} divides by zero")
        return above / below
    return Symbol(token)


def _string(token: str, line: int) -> str:
    def escaped(found: re.Match[str]) -> str:
        code = found.group(1)
        if len(code) > 1:
            return chr(int(code[1:], 16))
        if code not in STRING_ESCAPES:
            raise EdnError(f"line {line}: a string has the unknown escape \\{code}")
        return STRING_ESCAPES[code]

    return re.sub(r"\\(u[0-9a-fA-F]{4}|.)", escaped, token[1:-1], flags=re.DOTALL)


def freeze(value: Any) -> Any:
    """Return a hashable form of the value: lists as tuples, and maps as frozensets of pairs."""
    if isinstance(value, list | tuple):
        return tuple(map(freeze, value))
    if isinstance(value, dict):
        return frozenset((freeze(key), freeze(item)) for key, item in value.items())
    if isinstance(value, set | frozenset):
        return frozenset(map(freeze, value))
    return value


def written(value: Any) -> str:
    """Format a value as EDN, on one line."""
    if value is None or isinstance(value, bool):
        return {None: "nil", True: "true", False: "false"}[value]
    if isinstance(value, Keyword):
        return f":{value}"
    if isinstance(value, str):
        return str(value) if isinstance(value, Symbol) else json.dumps(value, ensure_ascii=False)
    if isinstance(value, Tagged):
        return f"#{value.tag} {written(value.value)}"
    if isinstance(value, dict):
        return "{" + ", ".join(f"{written(key)} {written(item)}" for key, item in value.items()) + "}"
    if isinstance(value, frozenset):
        return "#{" + " ".join(sorted(map(written, value))) + "}"
    return "[" + " ".join(map(written, value)) + "]" if isinstance(value, list | tuple) else str(value)

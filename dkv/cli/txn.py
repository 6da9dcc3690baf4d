"""The command ``dkv txn`` parses conditions and commands from its arguments, and sends them as one transaction."""

import json
import math
import re
import shlex
from collections.abc import Mapping, Sequence
from typing import Any, Final

import click

from dkv.cli.commands import Options, client_command, json_value, print_json, print_line
from dkv.client.requests.protocol import Answer
from dkv.client.requests.txn import Delete, Get, Set
from dkv.errors import ClientExit
from dkv.notation import TIMES_WITH_UNIT, quoted, seconds_in

CONDITIONS: Final = "KEY exists · KEY absent · KEY = VALUE (or != < >) · KEY revision = NUMBER · KEY created = NUMBER"
ACTIONS: Final = "set KEY VALUE [TTL] · get KEY · delete KEY"

_NUMBER: Final = re.compile(r"[-+]?(\d+\.?\d*|\.\d+)([eE][-+]?\d+)?")

_BLANKS: Final = " \t\r\n"
_WORD: Final = re.compile(
    r"""(?: '[^']*' (?: (?:"'"|\\') '[^']*' )*    # in single quotes, with an apostrophe as shlex.quote or bash write it
          | "(?: [^"\\] | \\. )*"                 # in double quotes
          | (?: [^ \t\r\n'"\\] | \\[ \t\r\n] )+   # bare, with a backslash only before a blank
        ) (?= [ \t\r\n] | \Z )""",
    re.VERBOSE | re.DOTALL,
)
"""Matches one word of a condition or command, if its quotes and backslashes are clearly meant as quoting.

A word that does not match is refused as ambiguous. A shell would drop its quotes and backslashes, but the user may have
meant them as part of the value.
"""


def parse_condition(text: str) -> dict[str, Any]:
    """Parse a condition such as ``a = b`` into the arguments of ``Txn.compare``. Raises ``click.UsageError``."""
    match _words(text):
        case [key, "exists" | "absent" as state]:
            return {"key": key, "exists": state == "exists"}
        case [key, "revision" | "created" as target, "=" | "!=" | "<" | ">" as op, number] if number.isdecimal():
            return {"key": key, "op": op, target: int(number)}
        case [_, "<" | ">", value] if _NUMBER.fullmatch(value) and not text.rstrip(_BLANKS).endswith(("'", '"')):
            raise click.UsageError(
                f"{quoted(text)} is refused: < and > compare text, in which 9 comes after 10. Nothing was sent. To "
                f"compare as text, put the number in quotes of its own, as in --if \"KEY > '{value}'\". To keep a "
                "counter within limits, use dkv incr --min or --max."
            )
        case [key, "=" | "!=" | "<" | ">" as op, value]:
            return {"key": key, "op": op, "value": value}
    raise click.UsageError(f"{quoted(text)} is not a condition; write one of: {CONDITIONS}")


def parse_action(text: str) -> dict[str, Any]:
    """Parse a command such as ``set a b``. Raises ``click.UsageError``."""
    match _words(text):
        case ["set", key, value]:
            return Set(key, value)
        case ["set", key, value, ttl]:
            if not 0 <= (ttl_s := seconds_in(ttl, needs_unit=True)) < math.inf:
                raise click.UsageError(
                    f"{quoted(text)} is not a command: the word after the value is a time to live, and needs a unit. "
                    f"It is written as {TIMES_WITH_UNIT}. A value with blanks needs quotes. Nothing was sent."
                )
            return Set(key, value, ttl=ttl_s)
        case ["get", key]:
            return Get(key)
        case ["delete", key]:
            return Delete(key)
    raise click.UsageError(f"{quoted(text)} is not a command; write one of: {ACTIONS}")


def _words(text: str) -> list[str]:
    """Split the text into words. Raises ``click.UsageError`` if a quote or backslash is ambiguous."""
    words = []
    rest = text.lstrip(_BLANKS)
    while rest:
        if typed := _json_at_start(rest):
            words.append(typed)
        elif found := _WORD.match(rest):
            typed = found[0]
            words += shlex.split(typed)
        else:
            raise click.UsageError(
                f"{quoted(text)} cannot be parsed at {rest!r:.40}: a quote is not closed, or it is unclear whether a "
                "quote or backslash belongs to the word. Put the whole word in single quotes, as in 'C:\\dir', or in "
                "double quotes if it has an apostrophe. Nothing was sent."
            )
        rest = rest[len(typed) :].lstrip(_BLANKS)
    return words


def _json_at_start(text: str) -> str:
    """Return the first word of ``text`` unchanged if it is a JSON object or array, and otherwise ""."""
    if not text.startswith(("{", "[")):
        return ""
    try:
        end = json.JSONDecoder().raw_decode(text)[1]
    except RecursionError, ValueError:
        return ""
    return "" if text[end : end + 1].strip(_BLANKS) else text[:end]


@client_command("txn", answers_no=True)
@click.option(
    "--if",
    "conditions",
    multiple=True,
    metavar="CONDITION",
    help=f"A condition; repeatable, and all must hold. {CONDITIONS}",
)
@click.option("--then", "then", multiple=True, metavar="COMMAND", help=f"Repeatable. {ACTIONS}")
@click.option(
    "--else", "otherwise", multiple=True, metavar="COMMAND", help="Repeatable: what is done if a condition fails."
)
def txn_command(options: Options, conditions: Sequence[str], then: Sequence[str], otherwise: Sequence[str]) -> None:
    """Compare and change keys in one atomic transaction.

    Exit code 0 if all conditions held, 1 if one did not. A key or value with spaces, quotes or backslashes needs its
    own quotes. A JSON object or array needs none, and is taken literally. A TTL needs a unit. < and > compare a
    value as text, so a number after them needs quotes too.

    \b
    Examples:
      dkv txn --if "seat/12a absent" --then "set seat/12a alice 15m" --else "get seat/12a"
      dkv txn --if "stock revision = 41" --then "set stock 7" --then "set order/9 'two chairs'"
      dkv txn --if "config absent" --then 'set config {"host": "db1"}'
    """
    compares = [parse_condition(text) for text in conditions]
    branches = [[parse_action(text) for text in texts] for texts in (then, otherwise)]
    if not any(branches):
        raise click.UsageError("there is nothing to do: give --then, or --else")
    with options.changing() as client:
        txn = client.txn().then(*branches[0])
        for compare in compares:
            txn = txn.compare(**compare)
        done = (txn.otherwise(*branches[1]) if otherwise else txn).commit()
    ran = branches[0] if done else branches[1]
    if options.json:
        replies = [_document(*each) for each in zip(ran, done.answers, strict=True)]
        print_json({"succeeded": done.succeeded, "replies": replies})
    else:
        for command, answer in zip(ran, done.answers, strict=True):
            print_line(_sentence(command, answer))
    if not done:
        raise click.exceptions.Exit(ClientExit.REFUSED)


def _document(command: Mapping[str, Any], answer: Answer) -> dict[str, Any]:
    document = {"key": command["key"], **json_value(answer.val), "revision": answer.revision, "found": answer.found}
    return document | {"lost": True} if answer.is_lost else document


def _sentence(command: Mapping[str, Any], answer: Answer) -> str:
    cmd = command["cmd"]
    key = command["key"]
    if cmd == "set":
        return f"set {key}: ok, revision {answer.revision}"
    if cmd == "delete":
        return f"delete {key}: {'ok' if answer.found else 'there was no such key'}"
    if answer.is_lost:
        return f"get {key}: it was read, but the answer got lost, and the key has changed since"
    value = answer.val.decode("utf-8", "backslashreplace") if isinstance(answer.val, bytes) else answer.val
    return f"get {key}: {value if answer.found else 'no value'}"

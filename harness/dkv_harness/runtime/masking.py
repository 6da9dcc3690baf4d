"""Replaces secrets by ``***`` in text from users and nodes, before the testbed writes or shows that text.

A secret is recognised by its form, such as the password in a URL, or because its value was registered with ``hide``.
"""

import json
import re
import shlex
from collections.abc import Iterable
from urllib.parse import quote_plus, unquote

MASK = "***"
SHORT_CHARACTERS = 6
"""A secret with fewer characters is masked only as a whole word, because it could occur by chance inside
other words.
"""

_NAME = r"(?i:(?<!cluster-)token|password|passwd|requirepass|secret|api[-_]?key)"
_FLAG = rf"(?<![\w-])--?[\w-]{{0,40}}{_NAME}"
_VALUE = r"""("[^"]+"|'[^']+'|[^\s&'"]+)"""
_CREDENTIALS = (
    re.compile(r"(://[^\s/:]{0,200}:)([^\s/]+)(?=@)"),
    re.compile(r"(://[\w.%+-]{0,200}:)(?!\d*[/,])([^\s@,'\"]{1,200})(?=@)"),  # A password whose / was not escaped.
    re.compile(r"()(\bdkv_(?:access_)?(?=[a-z0-9_-]*[A-Z])[\w-]{43}(?![\w-]))"),
    re.compile(r"(\bBearer )([\w.~+/=-]{8,})"),
    re.compile(rf"([?&][\w-]{{0,40}}{_NAME}=){_VALUE}"),
)
"""Patterns that find a secret in any text. Group 1 is the text before the secret, and group 2 is the secret."""
_ARGUMENTS = (re.compile(rf"({_NAME}=|{_FLAG} +(?!-)){_VALUE}"), re.compile(r"^([\w.-]+:)([^\s/]+)(?=@)"))
"""Further patterns for secrets, which are applied only to command-line arguments.

They are not applied to logs, where ``token=7`` is more likely a lock's fencing token.
"""
_SETTINGS = (
    re.compile(rf"""({_NAME}(?:=|["']: ?))(?!(?<=token=)\d+\b){_VALUE}"""),
    re.compile(r"""((?i:authorization)["']?: ["']?Basic )([\w+/=]+)"""),
)
"""Further forms in an exception, which may quote a connection string, JSON or headers. ``token=7`` is left alone."""

_hidden: dict[str, re.Pattern[str]] = {}


def hide(secret: str) -> None:
    """Register a secret, so that ``masked`` replaces it from now on. Its URL, JSON and ``repr`` escapings are replaced
    too.
    """
    for form in {secret, unquote(secret)} - {"", MASK}:
        spelled = "".join(map(_spellings, form))
        _hidden[form] = re.compile(rf"(?<![\w.]){spelled}(?!\w)" if len(form) < SHORT_CHARACTERS else spelled)


def _spellings(character: str) -> str:
    """Return a regular expression that matches ``character`` either literally or in any escaped form.

    Each character of a secret needs all alternatives, because libraries differ in which characters they escape.
    """
    if character.isascii() and character.isalnum():
        return character
    data = character.encode(errors="replace")
    in_url = "".join(f"%{byte:02X}" for byte in data)
    in_code = repr(character)[1:-1], repr(data)[2:-1], json.dumps(character)[1:-1], f"\\{character}"
    forms = {character, in_url, in_url.lower(), quote_plus(data), *in_code}
    return f"(?:{'|'.join(map(re.escape, sorted(forms, key=len, reverse=True)))})"


def masked(text: str) -> str:
    """Return the text without its secrets."""
    for secret in sorted(_hidden, key=len, reverse=True):
        text = _hidden[secret].sub(MASK, text)
    for form in _CREDENTIALS:
        text = form.sub(rf"\1{MASK}", text)
    return text


def masked_message(text: str) -> str:
    """Return the text of a user's exception without its secrets, including those that only their name reveals."""
    text = masked(text)
    for form in _SETTINGS:
        text = form.sub(rf"\1{MASK}", text)
    return text


def hide_arguments(words: Iterable[str]) -> None:
    """Hide the secrets among a command's arguments, since an error or a node's log may repeat them."""
    before = ""
    for word in words:
        if re.fullmatch(_FLAG, before) and not word.startswith("-"):
            hide(word)
        for form in (*_CREDENTIALS, *_ARGUMENTS):
            for _, secret in form.findall(word):
                if not re.match(r'"?\$[{(A-Z]', secret):  # A shell's variable only names the secret.
                    hide(secret := secret.strip("'\""))
                    if len(port := re.split("[/?#]", secret)[0]) >= SHORT_CHARACTERS:
                        hide(port)  # A URL's parser takes that for a port, and quotes it in its error.
        before = word


def hide_option(names: Iterable[str], value: str, *, is_secret: bool = False) -> None:
    """Register the secrets in an option's value for masking.

    The whole value is a secret if ``is_secret`` is true, or if one of the option's ``names`` looks like that of a
    secret.
    """
    if is_secret or any(re.search(rf"{_NAME}$", name.replace("_", "-")) for name in names):
        hide(value)
    hide_arguments([value])


def masked_command(*words: str) -> str:
    """Return a command line for a shell, without its secrets."""
    hide_arguments(words)
    return shlex.join(map(masked, words))

"""Decodes a user's file into text, however it was saved. All histories and run files are read through this module.

Editors, PowerShell and spreadsheets add a byte order mark, save as UTF-16, or use Windows line endings. All of these
can be detected from the file's bytes, so they are accepted. A legacy code page cannot be detected, because the same
byte is a different letter in each. Such a file is refused, with advice.
"""

import json

LETTER_BYTES_MAX = 4


class NoText(ValueError):
    """Raised for bytes that cannot be decoded. The message says why, and what to do."""


def decoded(content: bytes) -> str:
    """Decode a file's bytes, and return the text with Unix line endings. Raises NoText.

    An incomplete last character is dropped, because the file may have been truncated or may still be being written.
    """
    encoding = json.detect_encoding(content).removesuffix("-sig")  # That codec would miscount the position of an error.
    try:
        text = content.decode(encoding)
    except UnicodeDecodeError as error:
        if len(content) - error.start >= LETTER_BYTES_MAX:
            raise NoText(_complaint(content, error)) from error
        text = content[: error.start].decode(encoding)
    text = text.removeprefix("\ufeff")
    return text.replace("\r\n", "\n").replace("\r", "\n") if "\r" in text else text


def clean(content: bytes) -> bytes:
    """Return the decoded text as UTF-8, for parsers that take bytes. Raises NoText."""
    return decoded(content).encode()


def _complaint(content: bytes, error: UnicodeDecodeError) -> str:
    if error.encoding != "utf-8":
        return f"this is not text in {error.encoding.upper()}, although it begins like one: {error.reason}"
    line = content.count(b"\n", 0, error.start) + 1
    return (
        f"line {line} is not text in UTF-8 (it has the byte {content[error.start]:#04x}): save the file as UTF-8, or "
        "turn it into that with iconv"
    )

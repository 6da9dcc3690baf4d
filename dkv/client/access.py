"""A client's access token, which is read from its file again when a node refuses it."""

from __future__ import annotations

import os
from collections.abc import Mapping
from contextlib import suppress
from typing import Final

from dkv.client.requests import arguments
from dkv.protocol.auth import first_token_in
from dkv.runtime.user_files import expand_home

TOKEN_FILE_BYTES_MAX: Final = 4 * 1024 * 1024
"""How much of a token file is read, lest a wrong path such as a device fill the memory."""


class FileToken(str):
    """An access token that knows its file. It is text, so that it passes through ``token=`` and through a pickle."""

    path: str


def read_token(path: str) -> FileToken:
    """Return the access token in a file. Raises ``OSError`` or ``ValueError``."""
    absolute = expand_home(path).absolute()  # Links stay unresolved: Kubernetes replaces a secret by changing one.
    with absolute.open("rb") as file:
        token = FileToken(first_token_in(file.read(TOKEN_FILE_BYTES_MAX)))
    arguments.credentials(token)
    token.path = str(absolute)
    return token


class Access:
    """The present ``token``, and the ``headers`` that carry it. Those change in place, for probes and watches too."""

    def __init__(self, token: str | None) -> None:
        self.token = token
        self.headers = arguments.credentials(token)

    def replaceable_token(self) -> str | None:
        """Return the token if another may take its place."""
        return self.token if isinstance(self.token, FileToken) else None

    def after_refusal(self, refused: Mapping[str, str]) -> Mapping[str, str] | None:
        """Return the headers of a token other than that in the ``refused`` headers, or None if there is none."""
        if isinstance(self.token, FileToken) and os.path.isfile(self.token.path):  # Reading a pipe again would block.
            with suppress(OSError, ValueError):  # The file is being written. The next refusal reads it again.
                self.token = read_token(self.token.path)
                self.headers.update(arguments.credentials(self.token))
        return None if self.headers.items() <= refused.items() else self.headers

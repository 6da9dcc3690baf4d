"""A client's access token, which is read from its file again when a node refuses it."""

import os
from collections.abc import Mapping
from contextlib import suppress
from typing import Final

from dkv.client.requests import arguments
from dkv.protocol.auth import first_token_in
from dkv.runtime.user_files import expand_home

TOKEN_FILE_BYTES_MAX: Final = 4 * 1024 * 1024
"""The most bytes that are read from a token file, so that a wrong path, such as a device, cannot fill the memory."""


class FileToken(str):
    """An access token that remembers the path of its file.

    It is a ``str``, so it can be passed as ``token=`` and can be pickled.
    """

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
    """A client's current access ``token``, and the HTTP ``headers`` that carry it.

    The headers are updated in place, so background probes and watches also use a new token.
    """

    def __init__(self, token: str | None) -> None:
        self.token = token
        self.headers = arguments.credentials(token)

    def replaceable_token(self) -> str | None:
        """Return the access token if it was read from a file, and otherwise None.

        Only a token from a file can change later, when the file is read again.
        """
        return self.token if isinstance(self.token, FileToken) else None

    def after_refusal(self, refused: Mapping[str, str]) -> Mapping[str, str] | None:
        """Reread the token file after a node has rejected the access token in the request headers ``refused``.

        If the client now has a different token, return the headers that carry it. Otherwise return None.
        """
        if isinstance(self.token, FileToken) and os.path.isfile(self.token.path):  # Reading a pipe again would block.
            with suppress(OSError, ValueError):  # The file is being written. The next refusal reads it again.
                self.token = read_token(self.token.path)
                self.headers.update(arguments.credentials(self.token))
        return None if self.headers.items() <= refused.items() else self.headers

"""Loads a node's TLS certificate and root tokens at start, and reloads them whenever their files change, or at a
signal."""

import asyncio
import logging
import time
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, suppress
from pathlib import Path
from typing import Final

from dkv.api.guard import Policy
from dkv.config import Config
from dkv.errors import StartupError
from dkv.node.met_tokens import MetTokens
from dkv.node.root_tokens import RootTokens, load_limited
from dkv.protocol.auth import root_tokens_in
from dkv.runtime.certificates import Certificates, explain

POLL_INTERVAL_S: Final = 1.0
"""How often the files are polled. Their contents are compared, because Kubernetes and others replace a file by swapping
a symlink, which need not change its mtime.
"""

FILE_BYTES_MAX: Final = 1024 * 1024
"""The maximum number of bytes read from one file. It is several times the size of a system's whole CA bundle."""

log = logging.getLogger(__name__)


class Renewal:
    """Calls ``load`` once at construction, and again whenever the contents of ``files`` have changed.

    As long as ``load`` raises ``StartupError``, it is retried at each poll even if the files are unchanged, because a
    certificate that is not valid yet may become valid. Meanwhile ``problem`` says why the new files are not used.
    """

    def __init__(self, files: Sequence[Path], load: Callable[[], None]) -> None:
        self._files = files
        self._load = load
        self._seen = self._loaded = self._contents()
        self.problem = ""
        try:
            load()
        except StartupError:  # The files may be in the middle of being replaced.
            time.sleep(POLL_INTERVAL_S)
            load()

    def reload(self, *, are_complete: bool = False) -> None:
        """Read the files, and call ``load`` if their contents have changed. This method blocks.

        Related files, such as a key and its certificate, are replaced one after another, so a load may fail halfway
        through an update. A failure is therefore reported only once the files have stayed the same for two polls in a
        row. With ``are_complete``, which means that the operator has requested the reload, a failure is reported at
        once.
        """
        before, self._seen = self._seen, self._contents()
        if self._seen != self._loaded:
            try:
                self._load()
            except StartupError as error:
                if are_complete or self._seen == before:
                    if not self.problem:
                        log.warning("the new credential files are not used, and the node keeps the old ones: %s", error)
                    self.problem = str(error)
                return
            log.info("renewed from %s", ", ".join(map(str, self._files)))
        self._loaded = self._seen
        self.problem = ""

    def _contents(self) -> list[bytes] | None:
        try:
            return [_read(path) for path in self._files]
        except OSError:
            return None


class Credentials:
    """A node's current certificates and access policy. The constructor raises ``StartupError`` for unusable files."""

    def __init__(self, config: Config) -> None:
        self.certificates: Certificates | None = None
        self.root_tokens = RootTokens(MetTokens() if config.token_file is None else load_limited(config.data_dir))
        self._tls: Renewal | None = None
        self._tokens: Renewal | None = None
        self._is_asked = asyncio.Event()
        self._asked_by = ""
        if config.tls_cert is not None and config.tls_key is not None and config.tls_ca is not None:
            files = config.tls_cert, config.tls_key, config.tls_ca
            self._tls = Renewal(files, lambda: self._load_certificates(config, files))
        if (path := config.token_file) is not None:
            if path.is_file():
                self._tokens = Renewal([path], lambda: self._load_tokens(path))
            else:  # A pipe can be read only once.
                self._load_tokens(path)
        self.policy = Policy(
            root_tokens=tuple if path is None else self.root_tokens.current,
            unconfirmed=self.root_tokens.unconfirmed,
            confirm=self.root_tokens.confirm,
            has_token_file=path is not None,
            allows_anonymous=config.anonymous == "allow",
            allows_plain_http=config.plain_http == "allow",
            guards_probes=config.probes == "token",
        )

    def hurry(self, why: str) -> None:
        """Make the ``follow`` loop reload the credential files at once, and log the result. ``why`` is the signal's
        name.
        """
        self._asked_by = why
        self._is_asked.set()

    async def follow(self, reloading: Callable[[], AbstractContextManager[None]]) -> None:
        """Poll the certificate and token files for changes until cancelled.

        A reload that was requested with ``hurry`` runs inside the context manager that ``reloading()`` returns.
        """
        renewals = [each for each in (self._tokens, self._tls) if each is not None]
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(POLL_INTERVAL_S if renewals else None):
                    await self._is_asked.wait()
            if not self._is_asked.is_set():
                await asyncio.to_thread(self.reload)
                continue
            self._is_asked.clear()
            with reloading():
                await asyncio.to_thread(self.reload, are_complete=True)
            if problems := [each.problem for each in renewals if each.problem]:
                log.warning("%s: the reload failed, and old files stay in use: %s", self._asked_by, " ".join(problems))
            elif renewals:
                log.info("%s: reloaded; the present certificate and token files are in use", self._asked_by)
            else:
                log.info("%s: nothing to reload, because this node has no certificate or token file", self._asked_by)

    def reload(self, *, are_complete: bool = False) -> None:
        """Poll the token file and the TLS files once, and reload those that have changed. Blocks."""
        if self._tokens is not None:
            self._tokens.reload(are_complete=are_complete)
        if self._tls is not None and self.certificates is not None:
            self._tls.reload(are_complete=are_complete)
            self.certificates.problem = self._tls.problem

    def _load_certificates(self, config: Config, files: tuple[Path, Path, Path]) -> None:
        if self.certificates is None:
            _, advertised = config.endpoints["rest"]
            plain_peers = config.plain_peers == "allow"
            self.certificates = Certificates(*files, config.id, plain_peers=plain_peers, host=advertised.host)
        else:
            self.certificates.load()
        if host := self.certificates.lost_host:
            log.warning("the new certificate is not valid for %s, so clients that use this host will fail", host)
        ends = time.strftime("%Y-%m-%d %H:%M", time.gmtime(self.certificates.expires_at_s))
        log.info(
            "the certificate's chain is valid until %s UTC, when the certificate %r expires",
            ends,
            self.certificates.first_to_end,
        )

    def _load_tokens(self, path: Path) -> None:
        try:
            self.root_tokens.listed = root_tokens_in(_read(path))
        except (OSError, ValueError) as error:
            raise StartupError(f"--token-file {path}: {explain(error)}.") from None


def _read(path: Path) -> bytes:
    with path.open("rb") as file:
        return file.read(FILE_BYTES_MAX)

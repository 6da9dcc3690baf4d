"""Certificates for tests, made when they are needed so that none expires in the repository."""

from __future__ import annotations

import ssl
from datetime import UTC, datetime, timedelta
from pathlib import Path

from dkv.certificates import Certificates
from dkv.client.authority import Authority, new_authority
from dkv.client.certs_command import write_pair


class Pki:
    """One authority in its directory."""

    def __init__(self, directory: Path) -> None:
        directory.mkdir(exist_ok=True)
        pair = new_authority(datetime.now(UTC) - timedelta(days=30))
        write_pair(directory, "ca", pair)
        self.directory, self.ca = directory, directory / "ca.pem"
        self._authority = Authority(pair.certificate, pair.key)

    def issue(self, name: str, *, made_in_days: float = 0, days: float = 365) -> tuple[Path, Path, Path]:
        """→ certificate, key and authority."""
        now = datetime.now(UTC) + timedelta(days=made_in_days)
        write_pair(self.directory, name, self._authority.issue(name, [], now, days))
        return self.directory / f"{name}.pem", self.directory / f"{name}-key.pem", self.ca

    def of(self, name: str, *, plain_peers: bool = False) -> Certificates:
        return Certificates(*self.issue(name), name, plain_peers=plain_peers)

    def flags(self, name: str) -> list[str]:
        cert, key, ca = map(str, self.issue(name))
        return ["--tls-cert", cert, "--tls-key", key, "--tls-ca", ca]

    def spoiled(self, name: str, how: str) -> Certificates:
        """A node that shows what it would not have started with, as when its clock is wrong or time has passed."""
        certificates = self.of(name)
        for context in certificates.contexts:
            context.load_cert_chain(*self.bad_files(name, how)[:2])
        return certificates

    def bad_files(self, name: str, how: str) -> tuple[Path, Path, Path]:
        match how:
            case "expired":
                return self.issue(name, made_in_days=-2, days=1)
            case "a day ahead":
                return self.issue(name, made_in_days=1)
            case "another node's":
                return self.issue("n9")
        assert how == "another authority's"
        return *Pki(self.directory / "other").issue(name)[:2], self.ca

    def trusting(self) -> ssl.SSLContext:
        """As strict as Python is from 3.13 on."""
        context = ssl.create_default_context(cafile=self.ca)
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        return context

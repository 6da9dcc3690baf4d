"""Certificates for tests, made when they are needed so that none expires in the repository."""

import ipaddress
import ssl
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed448, ed25519

from dkv.cli.authority import Authority, Pair, new_authority
from dkv.cli.certs import write_pair
from dkv.runtime.certificates import Certificates


class Pki:
    """One authority in its directory. With ``root``, it is an intermediate of that one."""

    def __init__(self, directory: Path, root: Foreign | None = None) -> None:
        directory.mkdir(exist_ok=True)
        pair = new_authority(datetime.now(UTC) - timedelta(days=30))
        if root is not None:
            intermediate = Foreign(directory.name, root)
            certificate = intermediate.certificate.public_bytes(serialization.Encoding.PEM)
            pair = Pair(certificate, intermediate.key_pem, intermediate.certificate.not_valid_after_utc)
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


class Foreign:
    """A certificate of another tool, signed by ``issuer`` or by itself. Its key identifier does not follow from its
    key, as Go's does not. ``is_bare``: it has no identifier and no keyUsage. ``more``: one more extension."""

    AGE_DAYS = 30

    def __init__(
        self,
        name: str,
        issuer: Foreign | None = None,
        *,
        days: float = 1000,
        key: Any = None,
        is_authority: bool = True,
        is_bare: bool = False,
        more: x509.ExtensionType | None = None,
    ) -> None:
        self.key, self.name = (
            key or ec.generate_private_key(ec.SECP256R1()),
            x509.Name.from_rfc4514_string(f"CN={name}"),
        )
        public, issuer, now = self.key.public_key(), issuer or self, datetime.now(UTC)
        self.identifier = None if is_bare else x509.SubjectKeyIdentifier.from_public_key(public).digest[::-1]
        times = now - timedelta(days=self.AGE_DAYS), now + timedelta(days=days)
        builder = x509.CertificateBuilder(issuer.name, self.name, public, x509.random_serial_number(), *times)
        builder = builder.add_extension(x509.BasicConstraints(is_authority, None), critical=True)
        for extension in (
            self.identifier and x509.KeyUsage(True, *[False] * 4, is_authority, is_authority, False, False),
            self.identifier and x509.SubjectKeyIdentifier(self.identifier),
            issuer.identifier and x509.AuthorityKeyIdentifier(issuer.identifier, None, None),
            more,
        ):
            builder = builder if extension is None else builder.add_extension(extension, critical=False)
        is_edwards = isinstance(issuer.key, ed25519.Ed25519PrivateKey | ed448.Ed448PrivateKey)
        self.certificate = builder.sign(issuer.key, None if is_edwards else hashes.SHA256())
        self.key_pem = self.key.private_bytes(
            serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
        )

    def leaf(self, name: str, *, days: float = 365) -> Foreign:
        hosts = x509.SubjectAlternativeName([x509.DNSName(name), x509.IPAddress(ipaddress.ip_address("127.0.0.1"))])
        return Foreign(name, self, days=days, is_authority=False, more=hosts)


def bundle(path: Path, *links: Foreign) -> Path:
    path.write_bytes(b"".join(link.certificate.public_bytes(serialization.Encoding.PEM) for link in links))
    return path

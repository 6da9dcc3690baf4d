"""A small certificate authority for one cluster: ECDSA on P-256, which every TLS client knows and which signs fast."""

from __future__ import annotations

import ipaddress
import secrets
from collections.abc import Iterable
from datetime import datetime, timedelta
from typing import Final, NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

AUTHORITY_DAYS: Final = 3650

BACKDATED: Final = timedelta(hours=1)
"""A certificate is valid from so long before it was made, for machines whose clocks are a little behind."""

LOOPBACK: Final = ("localhost", "127.0.0.1", "::1")


class Pair(NamedTuple):
    """A certificate and its key, in PEM."""

    certificate: bytes
    key: bytes
    ends: datetime


def new_authority(now: datetime) -> Pair:
    """Each has a name of its own, so that an old and a new one can stand in one file."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = _name(f"dkv authority {secrets.token_hex(4)}")
    builder = _builder(name, key, now, now + timedelta(days=AUTHORITY_DAYS), is_authority=True)
    return _pair(builder.issuer_name(name).sign(key, hashes.SHA256()), key)


class Authority:
    """``certificates`` may hold several, of which the one that belongs to ``key`` signs. Raises ``ValueError``."""

    def __init__(self, certificates: bytes, key: bytes) -> None:
        try:
            signer = serialization.load_pem_private_key(key, password=None)
            known = x509.load_pem_x509_certificates(certificates)
        except (TypeError, ValueError):
            raise ValueError("they are no PEM files, or the key is encrypted") from None
        own = [each for each in known if each.public_key() == signer.public_key()]
        if not own or not isinstance(signer, ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey):
            raise ValueError("the key is not the certificate's, or is neither ECDSA nor RSA")
        self._certificate, self._key = own[0], signer

    def issue(self, node: str, hosts: Iterable[str], now: datetime, days: float) -> Pair:
        """For the node of this name, reached as any of ``hosts`` or on loopback. It ends with the authority at the
        latest. Raises ``ValueError``."""
        ends = min(now + timedelta(days=days), self._certificate.not_valid_after_utc)
        if ends < now:
            raise ValueError(f"the authority expired on {ends:%Y-%m-%d}")
        key = ec.generate_private_key(ec.SECP256R1())
        builder = _builder(_name(node), key, now, ends, is_authority=False).issuer_name(self._certificate.subject)
        for extension in (
            x509.SubjectAlternativeName(map(_host, dict.fromkeys([node, *hosts, *LOOPBACK]))),
            x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]),
            x509.AuthorityKeyIdentifier.from_issuer_public_key(self._key.public_key()),
        ):
            builder = builder.add_extension(extension, critical=False)
        return _pair(builder.sign(self._key, hashes.SHA256()), key)


def _builder(
    name: x509.Name, key: ec.EllipticCurvePrivateKey, now: datetime, ends: datetime, *, is_authority: bool
) -> x509.CertificateBuilder:
    usage = x509.KeyUsage(
        digital_signature=True,
        key_cert_sign=is_authority,
        crl_sign=is_authority,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )
    return (
        x509.CertificateBuilder()
        .subject_name(name)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - BACKDATED)
        .not_valid_after(ends)
        .add_extension(x509.BasicConstraints(is_authority, 0 if is_authority else None), critical=True)
        .add_extension(usage, critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    )


def _name(text: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, text)])


def _host(text: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(text))
    except ValueError:
        return x509.DNSName(text)


def _pair(certificate: x509.Certificate, key: ec.EllipticCurvePrivateKey) -> Pair:
    pem = serialization.Encoding.PEM
    private = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    return Pair(certificate.public_bytes(pem), private, certificate.not_valid_after_utc)

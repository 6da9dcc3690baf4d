"""A small certificate authority for one cluster, which ``dkv certs`` uses.

The authority's key may come from ``new_authority`` or from another tool. The keys generated here are ECDSA on P-256,
which every TLS client supports and which signs fast.
"""

import ipaddress
import secrets
from collections.abc import Iterable, Sequence
from contextlib import suppress
from datetime import datetime, timedelta
from typing import Final, NamedTuple

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed448, ed25519, rsa
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from dkv.runtime.certificates import HOST_NAME

AUTHORITY_DAYS: Final = 3650

BACKDATED: Final = timedelta(hours=1)
"""Certificates are backdated by this much, for machines whose clocks are a little behind."""

LOOPBACK: Final = ("localhost", "127.0.0.1", "::1")


class Pair(NamedTuple):
    """A certificate and its private key, both in PEM, and the certificate's expiry time.

    The certificate's PEM text is followed by those of any intermediate authorities.
    """

    certificate: bytes
    key: bytes
    ends: datetime


def new_authority(now: datetime) -> Pair:
    """Create a certificate authority. Its name is random, so that an old and a new one can share a PEM file."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = _name(f"dkv authority {secrets.token_hex(4)}")
    builder = _builder(name, key, now, now + timedelta(days=AUTHORITY_DAYS), is_authority=True)
    return _pair(builder.issuer_name(name).sign(key, hashes.SHA256()), key)


class Authority:
    """A certificate authority that signs nodes' certificates with the private ``key``.

    ``certificates`` must contain the authority's own certificate. Both arguments are in PEM. The constructor raises
    ``ValueError`` if they are unusable.
    """

    def __init__(self, certificates: bytes, key: bytes) -> None:
        try:
            signer = serialization.load_pem_private_key(key, password=None)
            known = x509.load_pem_x509_certificates(certificates)
        except TypeError, ValueError, UnsupportedAlgorithm:
            raise ValueError(
                "the certificate or key is not a PEM file, or the key is encrypted or of an unknown kind"
            ) from None
        if not isinstance(
            signer, ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey | ed25519.Ed25519PrivateKey | ed448.Ed448PrivateKey
        ):
            raise ValueError("the key's type is not supported: it must be ECDSA, RSA, Ed25519 or Ed448")
        known.sort(key=lambda each: each.not_valid_after_utc, reverse=True)  # Prefer the newest if it was renewed.
        own = next((each for each in known if _has_key(each, signer.public_key())), None)
        if own is None:
            raise ValueError("the key does not match the certificate")
        self._chain = _chain_from(own, known)
        self._key = signer

    @property
    def has_issuer_listed(self) -> bool:
        """Whether ``certificates`` also contains the parent authority that signed this authority's certificate."""
        return len(self._chain) > 1

    def issue(self, node: str, hosts: Iterable[str], now: datetime, days: float) -> Pair:
        """Issue a certificate for ``node``, valid for ``hosts`` and loopback. Raises ``ValueError``.

        It expires after ``days``, or when any authority in its chain does, if that is sooner.
        """
        ends = min(now + timedelta(days=days), *(each.not_valid_after_utc for each in self._chain))
        if ends < now:
            raise ValueError(f"the CA certificate expired on {ends:%Y-%m-%d}")
        key = ec.generate_private_key(ec.SECP256R1())
        builder = _builder(_name(node), key, now, ends, is_authority=False).issuer_name(self._chain[0].subject)
        for extension in (
            x509.SubjectAlternativeName(map(_host, dict.fromkeys([node, *hosts, *LOOPBACK]))),
            x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]),
            self._key_identifier(),
        ):
            builder = builder.add_extension(extension, critical=False)
        is_edwards = isinstance(
            self._key, ed25519.Ed25519PrivateKey | ed448.Ed448PrivateKey
        )  # EdDSA takes no separate hash algorithm.
        certificate = builder.sign(self._key, None if is_edwards else hashes.SHA256())
        return _pair(certificate, key, [each for each in self._chain if each.issuer != each.subject])

    def _key_identifier(self) -> x509.AuthorityKeyIdentifier:
        """Return the authority key identifier to put into new certificates.

        Verifiers use it to find the issuer, and different tools compute it differently. So it is copied from the
        authority's own certificate, and is computed here only if that certificate has none.
        """
        try:
            stated = self._chain[0].extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value
        except x509.ExtensionNotFound:
            return x509.AuthorityKeyIdentifier.from_issuer_public_key(self._key.public_key())
        except (x509.DuplicateExtension, x509.UnsupportedGeneralNameType) as error:
            raise ValueError(f"the CA certificate's extensions cannot be read: {error}") from None
        return x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(stated)


def hosts_in(certificate: bytes, node: str) -> list[str]:
    """Return the host names and addresses in a PEM certificate. Raises ``ValueError``.

    The node's name and the loopback names are left out, because ``issue`` always adds them. If the certificate lists no
    DNS name, its common name counts as a host, as it does for Python and curl.
    """
    names: list[x509.GeneralName] = []
    try:
        parsed = x509.load_pem_x509_certificate(certificate)
        with suppress(x509.ExtensionNotFound):
            names += parsed.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except (x509.DuplicateExtension, x509.InvalidVersion, x509.UnsupportedGeneralNameType) as error:
        raise ValueError(str(error)) from None
    hosts = [str(name.value) for name in names if isinstance(name, x509.DNSName | x509.IPAddress)]
    if not any(isinstance(name, x509.DNSName) for name in names):
        common_names = (str(each.value) for each in parsed.subject.get_attributes_for_oid(NameOID.COMMON_NAME))
        hosts += filter(HOST_NAME.fullmatch, common_names)
    return [host for host in hosts if host not in (node, *LOOPBACK)]


def _has_key(certificate: x509.Certificate, public_key: object) -> bool:
    try:
        return certificate.public_key() == public_key
    except UnsupportedAlgorithm:
        return False


def _chain_from(first: x509.Certificate, known: Sequence[x509.Certificate]) -> list[x509.Certificate]:
    """Return ``first``, its issuer, that one's issuer and so on, as far as they are in ``known``."""
    chain = [first]
    while chain[-1].issuer != chain[-1].subject:
        above = next((each for each in known if each not in chain and _has_signed(each, chain[-1])), None)
        if above is None:
            break
        chain.append(above)
    return chain


def _has_signed(authority: x509.Certificate, certificate: x509.Certificate) -> bool:
    try:
        certificate.verify_directly_issued_by(authority)
    except InvalidSignature, TypeError, UnsupportedAlgorithm, ValueError:
        return False
    return True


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


def _pair(
    certificate: x509.Certificate, key: ec.EllipticCurvePrivateKey, above: Sequence[x509.Certificate] = ()
) -> Pair:
    pem = serialization.Encoding.PEM
    private = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    chain = b"".join(each.public_bytes(pem) for each in (certificate, *above))
    return Pair(chain, private, certificate.not_valid_after_utc)

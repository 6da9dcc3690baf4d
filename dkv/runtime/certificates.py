"""Builds TLS contexts from a node's certificate and its trusted authorities, and explains TLS errors in plain words.

A node uses the same certificate for HTTP and for its connections to other nodes. HTTP clients need no certificate, but
nodes authenticate each other. A node verifies a peer's certificate authority and node name, but not its address, which
may change.

New certificate files are always loaded into new contexts, and are used only after a test handshake of the node with
itself. So a half-finished or wrong renewal leaves the old certificate in use.

Every context that verifies a certificate is made here, including the clients' and the testbed's, so all apply the same
rules.
"""

import os
import re
import ssl
from collections.abc import Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final, NamedTuple, NoReturn, cast

from dkv.errors import StartupError
from dkv.runtime.user_files import pem_encoding_hint

HOST_NAME: Final = re.compile(r"(\*\.)?[A-Za-z0-9_-]{1,63}(\.[A-Za-z0-9_-]{1,63})*")
"""A DNS name that a certificate can list, which may be a wildcard."""

_EXPIRED = 10
_NOT_YET_VALID = 9
_UNKNOWN_ISSUER: Final = frozenset({2, 7, 18, 19, 20, 21})
_NO_AUTHORITY: Final = "a CA in its chain lacks CA:TRUE in basicConstraints, or keyCertSign in keyUsage"
_OUTSIDE_CONSTRAINTS: Final = "it has a name or an address that the nameConstraints of a CA in its chain forbid"
_FLAWS: Final = {
    26: "it, or a CA in its chain, lacks serverAuth or clientAuth in extendedKeyUsage, or the keyUsage for them",
    32: _NO_AUTHORITY,
    47: _OUTSIDE_CONSTRAINTS,
    48: _OUTSIDE_CONSTRAINTS,
    79: _NO_AUTHORITY,
}
"""The explanation for each of OpenSSL's certificate verification codes.

The keys, like the numeric constants above, are OpenSSL's ``X509_V_ERR_*`` values.
"""

_NO_TLS: Final = "the other side speaks no TLS"
_REASONS: Final = {
    "CERTIFICATE_EXPIRED": "the other side says that our certificate has expired: renew it, or set that side's clock",
    "BAD_CERTIFICATE": "the other side refuses our certificate: it is for another name, or not valid yet by its clock",
    "UNKNOWN_CA": "the other side does not trust the CA that signed our certificate: see its --tls-ca",
    "DID_NOT_RETURN_A_CERTIFICATE": "the other side showed no certificate, which every node must",
    "KEY_VALUES_MISMATCH": "the key does not match the certificate",
    "WRONG_VERSION_NUMBER": _NO_TLS,
    "RECORD_LAYER_FAILURE": _NO_TLS,
}
"""Explanations by the suffix of OpenSSL's reason code, whose prefix differs between versions."""


def explain(error: BaseException) -> str:
    """Return why a connection failed, as a clause for an error message."""
    if isinstance(error, ssl.SSLCertVerificationError):
        clock = f"by this machine's clock, which says {datetime.now(UTC):%Y-%m-%d %H:%M} UTC"
        if error.verify_code == _EXPIRED:
            return f"the certificate has expired {clock}: renew it or its CA certificate, or set the clock"
        if error.verify_code == _NOT_YET_VALID:
            return f"the certificate is not valid yet {clock}: set the clock, here or where it was made"
        if error.verify_code in _UNKNOWN_ISSUER:
            advice = "see --tls-ca, and that intermediates follow the certificate in its file"
            return f"the certificate was not signed by a trusted CA: {advice}"
        return f"the certificate is refused: {_FLAWS.get(error.verify_code) or error.verify_message.rstrip('.')}"
    if isinstance(error, ssl.SSLError):
        reason = getattr(error, "reason", None) or ""
        known = (text for name, text in _REASONS.items() if reason.endswith(name))
        return next(known, f"TLS: {reason.lower().replace('_', ' ') or error}")
    return getattr(error, "strerror", None) or str(error) or type(error).__name__


def misnamed(certificate: Mapping[str, Any], node: str) -> str:
    """Return why the certificate does not belong to ``node``, or "" if it does.

    The certificate's common name or one of its DNS names must have the node's name as its first label. For example,
    ``n1.dkv.example`` is valid for the node ``n1``.
    """
    names = [text for part in certificate.get("subject", ()) for kind, text in part if kind == "commonName"]
    names += [text for kind, text in certificate.get("subjectAltName", ()) if kind == "DNS"]
    if any(name.partition(".")[0].lower() == node.lower() for name in names):
        return ""
    return f"the certificate is for {', '.join(dict.fromkeys(names))[:200] or 'no name'}, and not for {node}"


def trusting(file: str | os.PathLike[str] | None = None, *, pem: str | None = None) -> ssl.SSLContext:
    """Return a client context that trusts the authorities in ``file`` or ``pem``, or else the system's.

    Raises ``OSError``.
    """
    return _with_our_rules(ssl.create_default_context(cafile=file, cadata=pem))


def _with_our_rules(context: ssl.SSLContext) -> ssl.SSLContext:
    """Set the two verification flags on which dkv relies.

    Partial chains are allowed: as in curl and Go, an intermediate authority can be trusted without its root. Strict
    checking is off, so an authority's certificate needs no keyUsage or key identifier. The reason is that ``openssl req
    -x509`` writes no keyUsage.
    """
    context.verify_flags = (context.verify_flags | ssl.VERIFY_X509_PARTIAL_CHAIN) & ~ssl.VERIFY_X509_STRICT
    return context


class Unfit(StartupError):
    """The TLS files are readable, but other nodes would refuse the certificate.

    ``why`` is the reason without the rest of the message.
    """

    def __init__(self, cert: Path, why: str) -> None:
        super().__init__(f"--tls-cert {cert}: {why}.")
        self.why = why


class Link(NamedTuple):
    """One certificate of a chain. Its times are in seconds since the epoch, and instances sort by expiry."""

    ends_s: float
    begins_s: float
    subject: str
    der: bytes


class Contexts(NamedTuple):
    """A node's TLS contexts: ``serving`` for HTTP clients, ``accepting`` for incoming links from other nodes, and
    ``dialling`` for outgoing connections.
    """

    serving: ssl.SSLContext
    accepting: ssl.SSLContext
    dialling: ssl.SSLContext


class Certificates:
    """The TLS files and contexts of the node named ``node``. Raises ``StartupError`` if peers would refuse the files.

    ``plain_peers`` allows other nodes without TLS, as is needed while TLS is switched on node by node.
    ``host`` is the host that the node advertises to clients.
    """

    def __init__(
        self, cert: Path, key: Path, ca: Path, node: str, *, plain_peers: bool = False, host: str = ""
    ) -> None:
        self.files = (cert, key, ca)
        self.plain_peers = plain_peers
        self.problem = ""
        """Why the TLS files on disk cannot be used, or "" if they are in use."""
        self.refusals = 0
        """The number of failed handshakes."""
        self.lost_host = ""
        """The node's advertised ``host`` if a certificate renewal has dropped that name, and otherwise "".

        That is, an earlier certificate was valid for the host and the current one is not. If no certificate was ever
        valid for the host, the value is "", because that is normal behind a proxy.
        """
        self._node = node
        self._host = host
        self._has_had_host = False
        self.load()

    def load(self) -> None:
        """Reload the files, and use them for all new connections. On ``StartupError`` the old ones stay in use."""
        server = ssl.PROTOCOL_TLS_SERVER
        client = ssl.PROTOCOL_TLS_CLIENT
        contexts = Contexts(self._context(server, verifies_peer=False), self._context(server), self._context(client))
        try:
            dialler = _handshake(contexts.dialling, contexts.accepting)
        except ssl.SSLError as error:
            raise Unfit(self.files[0], explain(error)) from None
        if wrong := misnamed(dialler.getpeercert() or {}, self._node):
            raise Unfit(self.files[0], wrong)
        first = _first_to_expire(contexts, _verified_chain(dialler))
        has_host = self._has_host(contexts.serving)
        self._has_had_host = self._has_had_host or has_host
        self.lost_host = self._host if self._has_had_host and not has_host else ""
        self.contexts = contexts
        self.first_to_end = first.subject
        self.expires_at_s = first.ends_s
        self.lifetime_s = first.ends_s - first.begins_s

    def _has_host(self, serving: ssl.SSLContext) -> bool:
        """Whether the certificate in ``serving`` is valid for the node's advertised host.

        The check is a handshake as a client would make it, so that wildcards and IP addresses follow the clients'
        rules.
        """
        if not self._host:
            return False
        client = self._context(ssl.PROTOCOL_TLS_CLIENT)
        client.check_hostname = True
        try:
            _handshake(client, serving, self._host)
        except ssl.SSLError, ValueError:
            return False
        return True

    def _context(self, protocol: int, *, verifies_peer: bool = True) -> ssl.SSLContext:
        cert, key, ca = self.files
        context = _with_our_rules(ssl.SSLContext(protocol))
        context.minimum_version = ssl.TLSVersion.TLSv1_3 if verifies_peer else ssl.TLSVersion.TLSv1_2
        context.options |= ssl.OP_NO_RENEGOTIATION
        context.check_hostname = False
        reading = f"--tls-cert {cert} with --tls-key {key}"
        files = [cert, key]
        try:
            context.load_cert_chain(cert, key, password=_no_password)
            if verifies_peer:
                reading = f"--tls-ca {ca}"
                files = [ca]
                context.load_verify_locations(ca)
                context.verify_mode = ssl.CERT_REQUIRED
        except OSError as error:
            why = pem_encoding_hint(*files) or explain(error)
            raise StartupError(f"{reading}: {why}. Expected PEM files, as `dkv certs` makes them.") from None
        return context


def _no_password() -> NoReturn:
    """Refuse an encrypted key. Without this callback, OpenSSL would prompt at the terminal."""
    raise OSError("the key is encrypted")


def _first_to_expire(contexts: Contexts, verified: Sequence[Link]) -> Link:
    """Return the certificate of the node's chain that expires first.

    ``verified`` is the chain up to the first trusted authority. Clients may trust only the root, so the remaining
    certificates up to the root are considered too, if the --tls-ca file contains them.

    That file may contain two certificates of one authority, if it was renewed with the same name and key. The later
    expiry then counts, because OpenSSL switches to the later certificate once the earlier one has expired.
    """
    authorities = contexts.dialling.get_ca_certs(binary_form=True)
    to_root = _chain_under(authorities, contexts.serving, needs_root=True)
    ends = [min(to_root or verified)]
    while ends[-1].der in authorities:
        authorities.remove(ends[-1].der)
        chain = _chain_under(authorities, contexts.serving, needs_root=bool(to_root))
        if not any(link.subject == ends[-1].subject and link.der in authorities for link in chain):
            break
        ends.append(min(chain))
    return max(ends)


def _chain_under(authorities: Sequence[bytes], serving: ssl.SSLContext, *, needs_root: bool) -> list[Link]:
    """Return the chain that a client would verify if it trusted only ``authorities``, or [] if verification fails."""
    if not authorities:
        return []
    client = _with_our_rules(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))
    client.check_hostname = False
    if needs_root:
        client.verify_flags &= ~ssl.VERIFY_X509_PARTIAL_CHAIN
    try:
        client.load_verify_locations(cadata=b"".join(authorities))
        return _verified_chain(_handshake(client, serving))
    except ssl.SSLError:
        return []


def _verified_chain(dialler: ssl.SSLObject) -> list[Link]:
    """Return a connection's verified chain, with dates.

    This uses a private method, because the public one gives no dates.
    """
    links = []
    for certificate in cast(Any, dialler)._sslobj.get_verified_chain():
        fields = certificate.get_info()
        ends_s, begins_s = (float(ssl.cert_time_to_seconds(fields[name])) for name in ("notAfter", "notBefore"))
        subject = ", ".join(text for part in fields["subject"] for _, text in part)
        links.append(Link(ends_s, begins_s, subject, ssl.PEM_cert_to_DER_cert(certificate.public_bytes())))
    return links


def _handshake(client: ssl.SSLContext, server: ssl.SSLContext, host: str | None = None) -> ssl.SSLObject:
    """Perform a handshake in memory, and return the client's end. Raises ``ssl.SSLError``."""
    there = ssl.MemoryBIO()
    back = ssl.MemoryBIO()
    dialler = client.wrap_bio(back, there, server_hostname=host)
    acceptor = server.wrap_bio(there, back, server_side=True)
    for side in (dialler, acceptor) * 3:  # TLS 1.3 takes two rounds, and three if it has to agree on a curve first.
        with suppress(ssl.SSLWantReadError):
            side.do_handshake()
    return dialler

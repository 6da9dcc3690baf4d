"""A node's certificate and the authorities that it believes, as TLS contexts; and TLS's errors in plain words.

One certificate serves for HTTP and for the links between nodes. Clients of HTTP need none; nodes show theirs to each
other. Between nodes the authority and the node's name are checked, and not the address, which may change.

Files are taken up only after a handshake of the node with itself has succeeded, and always into new contexts. So half a
renewal, or a wrong one, leaves the node with what it had.
"""

from __future__ import annotations

import ssl
from collections.abc import Mapping
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final, NamedTuple, NoReturn

from dkv.errors import StartupError

_EXPIRED, _NOT_YET_VALID = 10, 9
_UNKNOWN_ISSUER: Final = frozenset({2, 7, 18, 19, 20, 21})
"""These are OpenSSL's numbers, ``X509_V_ERR_*``."""

_NO_TLS: Final = "the other side speaks no TLS"
_REASONS: Final = {
    "CERTIFICATE_EXPIRED": "the other side says that our certificate has expired: renew it, or set that side's clock",
    "BAD_CERTIFICATE": "the other side refuses our certificate: it is for another name, or not valid yet by its clock",
    "UNKNOWN_CA": "the other side does not know the authority that signed our certificate: see its --tls-ca",
    "DID_NOT_RETURN_A_CERTIFICATE": "the other side showed no certificate, which every node must",
    "KEY_VALUES_MISMATCH": "the key is not the certificate's",
    "WRONG_VERSION_NUMBER": _NO_TLS,
    "RECORD_LAYER_FAILURE": _NO_TLS,
}
"""By the end of OpenSSL's name for the reason, whose beginning differs between its versions."""


def explain(error: BaseException) -> str:
    """Why a connection failed, as a clause."""
    if isinstance(error, ssl.SSLCertVerificationError):
        clock = f"by this machine's clock, which says {datetime.now(UTC):%Y-%m-%d %H:%M} UTC"
        if error.verify_code == _EXPIRED:
            return f"the certificate has expired {clock}: renew it, or set the clock"
        if error.verify_code == _NOT_YET_VALID:
            return f"the certificate is not valid yet {clock}: set the clock, here or where it was made"
        if error.verify_code in _UNKNOWN_ISSUER:
            return "the certificate was signed by no authority that is believed here: see --tls-ca"
        return f"the certificate is refused: {error.verify_message.rstrip('.')}"
    if isinstance(error, ssl.SSLError):
        reason = getattr(error, "reason", None) or ""
        known = (text for name, text in _REASONS.items() if reason.endswith(name))
        return next(known, f"TLS: {reason.lower().replace('_', ' ') or error}")
    return getattr(error, "strerror", None) or str(error) or type(error).__name__


def misnamed(certificate: Mapping[str, Any], node: str) -> str:
    """Why this is not the certificate of the node of that name; empty if it is. Its common name or one of its DNS names
    must be the node's, or begin with it, as ``n1.dkv.example`` does."""
    names = [text for part in certificate.get("subject", ()) for kind, text in part if kind == "commonName"]
    names += [text for kind, text in certificate.get("subjectAltName", ()) if kind == "DNS"]
    if any(name.partition(".")[0].lower() == node.lower() for name in names):
        return ""
    return f"the certificate is for {', '.join(dict.fromkeys(names))[:200] or 'no name'}, and not for {node}"


class Contexts(NamedTuple):
    """``serving`` is for clients of HTTP, ``accepting`` for links that others dial, and ``dialling`` for all that this
    node begins."""

    serving: ssl.SSLContext
    accepting: ssl.SSLContext
    dialling: ssl.SSLContext


class Certificates:
    """The TLS of the node named ``node``. ``plain_peers``: other nodes may be without TLS, as they are while it is
    switched on node by node. Raises ``StartupError`` for files that the others would refuse."""

    def __init__(self, cert: Path, key: Path, ca: Path, node: str, *, plain_peers: bool = False) -> None:
        self.files = (cert, key, ca)
        self.plain_peers = plain_peers
        self.problem = ""
        """Why the files as they are now cannot be used; empty if they are in use."""
        self.refusals = 0
        """Handshakes that failed."""
        self._node = node
        self.load()

    def load(self) -> None:
        """Use the files for all new connections. Raises ``StartupError``, and then changes nothing."""
        server, client = ssl.PROTOCOL_TLS_SERVER, ssl.PROTOCOL_TLS_CLIENT
        contexts = Contexts(self._context(server, asks=False), self._context(server), self._context(client))
        try:
            own = _rehearse(contexts)
            wrong = misnamed(own, self._node)
        except ssl.SSLError as error:
            wrong = explain(error)
        if wrong:
            raise StartupError(f"--tls-cert {self.files[0]}: {wrong}.")
        authority_ends_s = max(map(_end_s, contexts.dialling.get_ca_certs()), default=float("inf"))
        self.contexts, self.expires_at_s = contexts, min(_end_s(own), authority_ends_s)
        self.lifetime_s = _end_s(own) - ssl.cert_time_to_seconds(own["notBefore"])

    def _context(self, protocol: int, *, asks: bool = True) -> ssl.SSLContext:
        cert, key, ca = self.files
        context = ssl.SSLContext(protocol)
        context.minimum_version = ssl.TLSVersion.TLSv1_3 if asks else ssl.TLSVersion.TLSv1_2
        context.options |= ssl.OP_NO_RENEGOTIATION
        context.check_hostname = False
        reading = f"--tls-cert {cert} with --tls-key {key}"
        try:
            context.load_cert_chain(cert, key, password=_no_password)
            if asks:
                reading = f"--tls-ca {ca}"
                context.load_verify_locations(ca)
                context.verify_mode = ssl.CERT_REQUIRED
        except OSError as error:
            raise StartupError(f"{reading}: {explain(error)}. Expected PEM files, as `dkv certs` makes them.") from None
        return context


def _no_password() -> NoReturn:
    """Without this, OpenSSL would ask at the terminal."""
    raise OSError("the key is encrypted")


def _end_s(certificate: Mapping[str, Any]) -> float:
    return float(ssl.cert_time_to_seconds(certificate["notAfter"]))


def _rehearse(contexts: Contexts) -> Mapping[str, Any]:
    """Shake hands as two nodes would, in memory; returns the certificate. Raises ``ssl.SSLError``."""
    there, back = ssl.MemoryBIO(), ssl.MemoryBIO()
    dialler = contexts.dialling.wrap_bio(back, there)
    acceptor = contexts.accepting.wrap_bio(there, back, server_side=True)
    for side in (dialler, acceptor) * 3:  # TLS 1.3 takes two rounds, and three if it has to agree on a curve first.
        with suppress(ssl.SSLWantReadError):
            side.do_handshake()
    return acceptor.getpeercert() or {}

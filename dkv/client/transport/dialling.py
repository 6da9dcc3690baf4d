"""Opens blocking connections to nodes, and decides whether they use TLS and which certificate authorities to trust."""

from __future__ import annotations

import errno
import os
import socket
import ssl
from collections.abc import Iterable
from contextlib import ExitStack, suppress
from typing import Any

from dkv.client.requests.steps import Failed, Failure
from dkv.client.transport import lookups
from dkv.client.transport.http1 import Target
from dkv.client.transport.pacing import NoTurn
from dkv.errors import BadArgument
from dkv.runtime.certificates import explain, trusting
from dkv.runtime.user_files import expand_home, pem_encoding_hint

Trust = str | os.PathLike[str] | ssl.SSLContext | None
"""What a client trusts: a PEM file of certificate authorities, or a prepared TLS context."""


def tls_for(addresses: Iterable[str], ca: Trust) -> ssl.SSLContext | None:
    """Return the TLS context to use for all nodes, including those learnt from redirects, or None for plain HTTP.

    TLS is used if ``ca`` is given, or if any address begins with ``https://``. Without ``ca`` the system's certificate
    authorities are trusted. Raises ``BadArgument``.
    """
    if isinstance(ca, ssl.SSLContext):
        return ca
    if ca is None and not any("https://" in address.lower() for address in addresses):
        return None
    file = expand_home(ca) if isinstance(ca, str) and ca else ca
    try:
        return trusting(file)
    except (OSError, TypeError, ValueError) as error:
        why = (pem_encoding_hint(file) if file and isinstance(error, ssl.SSLError) else "") or explain(error)
        raise BadArgument(f"{ca} is not a PEM file of authorities ({why}). Nothing was sent.") from None


def dial(node: str, timeout_s: float, tls: ssl.SSLContext | None, lookup_s: float | None = None) -> socket.socket:
    """Open a blocking connection to ``host:port``.

    ``lookup_s`` limits the name lookup, and ``timeout_s`` the attempt at each address. Raises ``OSError``, or
    ``UnicodeError`` for an invalid host name.
    """
    target = Target(node)
    *others, last = lookups.resolve(target.host, target.port, lookup_s)
    for family, _, _, _, address in others:
        with suppress(OSError):
            sock = _connect(family, address, timeout_s)
            break
    else:
        sock = _connect(last[0], last[4], timeout_s)
    if tls is None:
        return sock
    with sock:  # The wrapper takes the descriptor over.
        return tls.wrap_socket(sock, server_hostname=target.host)


def _connect(family: int, address: Any, timeout_s: float) -> socket.socket:
    with ExitStack() as undo:
        sock = undo.enter_context(socket.socket(family))
        sock.settimeout(timeout_s)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        sock.connect(address)
        undo.pop_all()
    return sock


def not_connected(error: Exception) -> Failed:
    """Return the outcome of a request for which no connection could be made."""
    if isinstance(error, NoTurn):
        return Failed(Failure.NOT_SENT, str(error), is_local=True)
    if getattr(error, "errno", None) in (errno.EMFILE, errno.ENFILE):
        return Failed(Failure.NOT_SENT, "its process may open no more files (see ulimit -n)", is_local=True)
    reason = "timed out" if isinstance(error, TimeoutError) else explain(error)
    lacks_tls = isinstance(error, ssl.SSLError) and not isinstance(error, ssl.SSLCertVerificationError)
    return Failed(Failure.NOT_SENT, reason, is_refused=is_refused(error), lacks_tls=lacks_tls)


def is_refused(error: Exception | None) -> bool:
    """Whether the error says that nothing listens at the address."""
    return getattr(error, "errno", None) == errno.ECONNREFUSED


def url_of(node: str, path: str, tls: ssl.SSLContext | None) -> str:
    return f"{'http' if tls is None else 'https'}://{node}{path}"

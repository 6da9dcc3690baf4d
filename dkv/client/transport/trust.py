"""Decides whether a client uses TLS and which authorities it trusts, and reloads their file when it changes.

An ``SSLContext`` cannot forget an authority, so a changed file is loaded into a new context. A client still keeps the
original context from ``tls_for``. Before each connection, it calls ``newest(context)`` to get the current replacement.
So a context that is passed on to another client gets reloaded there too.

The file is also loaded again if gevent or eventlet has patched ``ssl`` since, as gunicorn does in a forked worker. An
older context cannot wrap their sockets.
"""

import _ssl
import os
import socket
import ssl
import stat
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache
from weakref import WeakKeyDictionary

from dkv.client.interruptions import raise_if_interruption
from dkv.errors import BadArgument
from dkv.runtime.certificates import explain, trusting
from dkv.runtime.user_files import expand_home, pem_encoding_hint

Trust = str | os.PathLike[str] | ssl.SSLContext | None
"""What a client trusts: a PEM file of certificate authorities, or a prepared TLS context."""

_Version = tuple[int, ...] | None


@dataclass(slots=True)
class _Source:
    """The file of authorities from which a TLS context was made. ``path`` is None for the system's authorities."""

    path: str | None
    version: _Version
    successor: ssl.SSLContext | None = None
    socket_class: type = field(default_factory=lambda: ssl.SSLSocket)
    """What ``ssl.SSLSocket`` was when the newest context was made."""


_sources: WeakKeyDictionary[ssl.SSLContext, _Source] = WeakKeyDictionary()


def tls_for(addresses: Iterable[str], ca: Trust) -> ssl.SSLContext | None:
    """Return the TLS context to use for all nodes, including those learnt from redirects, or None for plain HTTP.

    TLS is used if ``ca`` is given, or if any address begins with ``https://``. Without ``ca`` the system's certificate
    authorities are trusted. Raises ``BadArgument``.
    """
    if isinstance(ca, _ssl._SSLContext):  # The base of all contexts, from before and after gevent's patches.
        return ca
    if ca is None and not any("https://" in address.lower() for address in addresses):
        return None
    file = expand_home(ca) if isinstance(ca, str) and ca else ca
    try:
        path = os.path.abspath(file) if file else None  # The program may change its directory.
        source = _Source(path, _version_of(path))  # First, so that a change during the load counts as one.
        context = trusting(file)
    except (OSError, TypeError, ValueError) as error:
        why = (pem_encoding_hint(file) if file and isinstance(error, ssl.SSLError) else "") or explain(error)
        raise BadArgument(f"{ca} is not a PEM file of CA certificates ({why}). Nothing was sent.") from None
    _sources[context] = source
    return context


def file_of(tls: ssl.SSLContext) -> str | None:
    """Return the file from which ``tls_for`` has made the context, or None if it uses the system's authorities.

    Raises ``KeyError`` for a context that ``tls_for`` has not made.
    """
    return _sources[tls].path


def newest(tls: ssl.SSLContext) -> ssl.SSLContext:
    """Return the TLS context to connect with: ``tls``, or its replacement if its file of authorities was reloaded."""
    source = _sources.get(tls)
    if source is None:
        return tls
    if source.socket_class is not ssl.SSLSocket and (source.path is None or _version_of(source.path) is not None):
        _load_again(source)
    return source.successor or tls


def has_newer(tls: ssl.SSLContext, failed: ssl.SSLContext) -> bool:
    """After a node's certificate could not be verified, reload the CA file if it has changed.

    ``failed`` is the TLS context with which the verification failed. Returns whether there is now a newer context with
    which to try again. If the file is missing or half written, the old authorities stay in use.
    """
    source = _sources.get(tls)
    if source is not None and _version_of(source.path) not in (None, source.version):
        _load_again(source)
    return newest(tls) is not failed


def _load_again(source: _Source) -> None:
    version = _version_of(source.path)
    try:
        source.successor = trusting(source.path)
    except (OSError, ValueError) as error:
        raise_if_interruption(error)
    else:
        source.version = version
        source.socket_class = ssl.SSLSocket


def wrap(context: ssl.SSLContext, sock: socket.socket, host: str) -> ssl.SSLSocket:
    """Return a TLS socket for ``host`` that has taken ``sock`` over, before its handshake. Raises ``OSError``."""
    try:
        return context.wrap_socket(sock, server_hostname=server_name(host), do_handshake_on_connect=False)
    except TypeError as error:
        if isinstance(context, ssl.SSLContext):
            raise
        raise OSError(
            "the client's SSLContext was made before gevent or eventlet patched this process, and can no longer be "
            "used; give ca= the path of a file that this process can read, or apply the patches first"
        ) from error


def clear_errors(*, is_tls: bool) -> None:
    """Empty this thread's queue of OpenSSL errors. Call it after a blocking socket has failed.

    Python leaves a broken pipe in that queue. Each later read in the thread that has to wait then fails with the same
    error, on any TLS connection (CPython issue 148594). Making a TLS object is a public call that empties the queue.
    """
    if is_tls:
        _bare_context().wrap_bio(ssl.MemoryBIO(), ssl.MemoryBIO(), server_side=True)


@cache
def _bare_context() -> ssl.SSLContext:
    """Made once, because that takes 0.3 ms, and all of a program's connections may fail together."""
    return ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)


def server_name(host: str) -> str:
    """Return the name that a host's certificate must have: the host without a trailing dot (RFC 6066 §3)."""
    return host.removesuffix(".")


def _version_of(path: str | None) -> _Version:
    """Return a file's inode, size and times, which change with its content. Return None if it is not a regular file."""
    if path is not None:
        with suppress(OSError):
            if stat.S_ISREG((found := os.stat(path)).st_mode):
                return found.st_ino, found.st_size, found.st_mtime_ns, found.st_ctime_ns
    return None

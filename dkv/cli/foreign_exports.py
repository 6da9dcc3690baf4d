"""Reads the JSON that etcd and Consul export, for ``dkv import``. Pure.

Both have their values in base64, and do not say which are text. So a value becomes text if it is valid UTF-8.
"""

import re
from base64 import b64encode
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any, Final

import msgspec

CONSUL_LOCK_FLAGS: Final = (0x2DDCCBC058A50C18, 0xE0F69A2BAA414DE0)
"""The flags of the keys of Consul's locks and semaphores. ``consul kv export`` has no other sign of a session."""


@dataclass(frozen=True, slots=True)
class ForeignKey:
    """A key of another store. It ``is_leased`` if it has a lease or a session there."""

    key: str
    value: bytes
    is_leased: bool

    @property
    def line(self) -> bytes:
        """The key as a line of dkv's export."""
        try:
            fields = {"val": self.value.decode()}
        except UnicodeDecodeError:
            fields = {"val": b64encode(self.value).decode(), "encoding": "base64"}
        return msgspec.json.encode({"key": self.key, **fields}) + b"\n"


@dataclass(frozen=True, slots=True)
class ForeignExport:
    """The keys in the order of their file.

    ``is_partial`` means that the store had more keys than it returned. ``may_lack_values`` means that the file looks
    like a listing of the keys alone.
    """

    keys: list[ForeignKey]
    is_partial: bool = False
    may_lack_values: bool = False

    @property
    def leased_keys(self) -> frozenset[str]:
        return frozenset(each.key for each in self.keys if each.is_leased)

    def lines(self) -> Iterator[bytes]:
        """Yield a line for each key. A leased key gets a blank one, so that line numbers count the file's keys."""
        return (b"\n" if each.is_leased else each.line for each in self.keys)


class _EtcdKey(msgspec.Struct):
    """etcd omits an empty value. Its HTTP gateway writes numbers as strings."""

    key: bytes
    value: bytes | None = None
    lease: int = 0


class _EtcdRange(msgspec.Struct, forbid_unknown_fields=True):
    """The output of ``etcdctl get -w json``. That of its other commands has other fields."""

    header: Any = None
    kvs: list[_EtcdKey] = []
    more: bool = False
    count: int = 0


class _ConsulKey(msgspec.Struct):
    """An element of the output of ``consul kv export``."""

    key: str
    flags: int
    value: bytes | None


class _ConsulApiKey(msgspec.Struct, rename="pascal"):
    """An element of the reply to ``GET /v1/kv/?recurse``."""

    key: str
    flags: int
    value: bytes | None
    session: str | None = None


def _read_etcd(document: bytes) -> ForeignExport:
    found = msgspec.json.decode(document, type=_EtcdRange, strict=False)
    keys = [ForeignKey(_key_text(each), each.value or b"", each.lease != 0) for each in found.kvs]
    has_permanent_keys = not all(each.is_leased for each in keys)
    has_values = any(each.value for each in keys)
    return ForeignExport(keys, is_partial=found.more, may_lack_values=has_permanent_keys and not has_values)


def _key_text(found: _EtcdKey) -> str:
    try:
        return found.key.decode()
    except UnicodeDecodeError:
        if found.lease:  # It is only counted.
            return found.key.decode(errors="surrogateescape")
        raise ValueError(f"the key {found.key!r:.200} is not UTF-8, which dkv requires of a key") from None


def _read_consul(document: bytes) -> ForeignExport:
    found = msgspec.json.decode(document, type=list[_ConsulKey])
    return ForeignExport([_of_consul(each, session=None) for each in found])


def _read_consul_api(document: bytes) -> ForeignExport:
    found = msgspec.json.decode(document, type=list[_ConsulApiKey])
    return ForeignExport([_of_consul(each, session=each.session) for each in found])


def _of_consul(found: _ConsulKey | _ConsulApiKey, session: str | None) -> ForeignKey:
    is_leased = bool(session) or found.flags in CONSUL_LOCK_FLAGS
    return ForeignKey(found.key, found.value or b"", is_leased)


@dataclass(frozen=True, slots=True)
class ExportReader:
    """Reads the files of ``store`` whose start matches ``pattern``. ``read`` raises ``ValueError``."""

    store: str
    pattern: bytes
    read: Callable[[bytes], ForeignExport]


_READERS: Final = (
    ExportReader("etcd", rb'\s*\{\s*("(count|more)"[^{\[]*)?("header"\s*:\s*\{|"kvs"\s*:\s*\[)', _read_etcd),
    ExportReader("Consul", rb'(?s)\s*\[\s*(\]|\{.*"flags"\s*:)', _read_consul),
    ExportReader("Consul", rb'(?s)\s*\[\s*\{.*"Flags"\s*:', _read_consul_api),
)


def reader_for(sample: bytes) -> ExportReader | None:
    """Return the reader for the file that begins with ``sample``, or None if neither store has written it."""
    return next((reader for reader in _READERS if re.match(reader.pattern, sample)), None)

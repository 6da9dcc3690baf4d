"""Reads untrusted msgpack lazily, and writes msgpack as memberlist's Go codec does.

Reading a map only records the offsets of its values. A value is decoded on request, as the type that its field must
have. All other values are skipped without recursion. So no memory is allocated for a size that the input merely
declares, and the cost is linear in the input size. As in Go, nil and a missing field give the zero value.

The ``msgpack`` library is not used, for two reasons. It decodes the whole input first, which for a list of empty lists
takes 60 bytes of memory per input byte. It also cannot distinguish text from ``bin``. The library is six times as fast
as this module, but that does not matter at a few hundred messages per second.
"""

import struct
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Final

import msgspec

from dkv.gossip.wire.limits import FIELDS_MAX, BadPacket

_NIL = b"\xc0"
_TOO_SHORT = "truncated msgpack data"

_NUMBER_SIZE: Final = {
    **dict.fromkeys([0xCC, 0xD0], 2),
    **dict.fromkeys([0xCD, 0xD1], 3),
    **dict.fromkeys([0xCE, 0xD2, 0xCA], 5),
    **dict.fromkeys([0xCF, 0xD3, 0xCB], 9),
}


def _fixed_size(head: int) -> int:
    if head < 0x80 or head >= 0xE0 or head in (0xC0, 0xC2, 0xC3):
        return 1
    return 1 + (head & 0x1F) if 0xA0 <= head <= 0xBF else _NUMBER_SIZE.get(head, 0)


_STEP: Final = tuple(map(_fixed_size, range(256)))
"""Maps the first byte of a msgpack value to the value's total size, or to 0 if that byte does not determine it."""

_TEXT: Final = {0xD9: 1, 0xDA: 2, 0xDB: 4}
_BINARY: Final = {0xC4: 1, 0xC5: 2, 0xC6: 4}
_SIZED: Final = {**_TEXT, **_BINARY}
_ARRAY: Final = {0xDC: 2, 0xDD: 4}
_MAP: Final = {0xDE: 2, 0xDF: 4}
"""Maps the first byte of a msgpack map to the width, in bytes, of the length field that follows.

``_TEXT``, ``_BINARY`` and ``_ARRAY`` are the same tables for other types. ``_SIZED`` combines ``_TEXT`` and
``_BINARY``.
"""

_NUMBER: Final = {
    0xCC: struct.Struct(">B"),
    0xCD: struct.Struct(">H"),
    0xCE: struct.Struct(">I"),
    0xCF: struct.Struct(">Q"),
    0xD0: struct.Struct(">b"),
    0xD1: struct.Struct(">h"),
    0xD2: struct.Struct(">i"),
    0xD3: struct.Struct(">q"),
    0xCA: struct.Struct(">f"),
    0xCB: struct.Struct(">d"),
}


def skim(data: bytes | bytearray, offset: int, pending: int) -> tuple[int, int]:
    """Skip ``pending`` msgpack values, starting at ``offset``. Stop early if ``data`` ends.

    Returns the new offset and the number of values that remain to be skipped. When more data has arrived, call this
    again with those two numbers. Raises ``BadPacket`` at a byte that cannot begin a value.
    """
    size = len(data)
    while pending and offset < size:
        step = _STEP[data[offset]]
        if not step:
            step, children = _extent(data, offset)
            pending += children
        if not step or offset + step > size:
            break
        offset += step
        pending -= 1
    return offset, pending


def _extent(data: bytes | bytearray, offset: int) -> tuple[int, int]:
    """Return the size of the msgpack value at ``offset``, and the number of values nested directly in it.

    For an array or a map, the size covers only the header. Returns 0, 0 if the header is incomplete.
    """
    head = data[offset]
    if 0x80 <= head <= 0x8F:
        return 1, 2 * (head & 0x0F)
    if 0x90 <= head <= 0x9F:
        return 1, head & 0x0F
    width = _SIZED.get(head) or _ARRAY.get(head) or _MAP.get(head)
    if width is None:
        raise BadPacket(f"invalid msgpack type byte {head:#04x}")
    if offset + 1 + width > len(data):
        return 0, 0
    length = int.from_bytes(data[offset + 1 : offset + 1 + width], "big")
    if head in _SIZED:
        return 1 + width + length, 0
    return 1 + width, length if head in _ARRAY else 2 * length


def end_of(data: bytes, offset: int) -> int:
    """Return the end of the value that begins at ``offset``. Raises ``BadPacket`` if the value is incomplete."""
    end, pending = skim(data, offset, 1)
    if pending:
        raise BadPacket(_TOO_SHORT)
    return end


def shown(data: bytes) -> str:
    """Decode arbitrary bytes as text for a log or terminal. Invalid and unprintable characters are replaced."""
    text = data.decode(errors="replace")
    return text if text.isprintable() else "".join(c if c.isprintable() else "\ufffd" for c in text)


def value_at(data: bytes, offset: int, name: str) -> Value:
    """Return the undecoded msgpack value at ``offset``. ``name`` is what error messages call the value.

    Bytes after the value are ignored, as they are by HashiCorp's Serf agents.
    """
    if offset >= len(data):
        raise BadPacket(_TOO_SHORT)
    return Value(data, offset, name)


def fields_of(data: bytes, offset: int = 0) -> Fields:
    """Locate the fields of the msgpack struct at ``offset``, so that they can be looked up by name."""
    return value_at(data, offset, "the message").fields()


class Value:
    """A msgpack value that is not yet decoded. Each method reads it as one type, or raises ``BadPacket``."""

    __slots__ = ("_data", "_name", "_offset")

    def __init__(self, data: bytes, offset: int, name: str) -> None:
        self._data = data
        self._offset = offset
        self._name = name

    def is_nil(self) -> bool:
        """Return whether the value is nil. A missing field is nil too."""
        return self._data[self._offset] == 0xC0

    def is_array(self) -> bool:
        head = self._data[self._offset]
        return head & 0xF0 == 0x90 or head in _ARRAY

    def integer(self, maximum: int, minimum: int = 0) -> int:
        """Read an integer between ``minimum`` and ``maximum``. A nil value gives 0.

        Signed encodings are accepted, because newer Serf agents write some unsigned numbers as signed ones.
        """
        head = self._data[self._offset]
        if head < 0x80:
            value = head
        elif head >= 0xE0:
            value = head - 0x100
        elif head == 0xC0:
            value = 0
        elif head in (0xCA, 0xCB) or head not in _NUMBER:
            raise self._wrong("a whole number")
        else:
            value = int(self._unpack(head))
        if not minimum <= value <= maximum:
            raise BadPacket(f"{self._name} is {value}, outside of {minimum}..{maximum}")
        return value

    def boolean(self) -> bool:
        """Read a boolean; nil gives False."""
        head = self._data[self._offset]
        if head not in (0xC0, 0xC2, 0xC3):
            raise self._wrong("a truth value")
        return head == 0xC3

    def raw(self) -> bytes:
        """Read bytes, whether they were sent as raw, str or bin; nil gives empty bytes."""
        head = self._data[self._offset]
        if head == 0xC0:
            return b""
        if 0xA0 <= head <= 0xBF:
            return self._cut(1, head & 0x1F)
        if head not in _SIZED:
            raise self._wrong("bytes")
        width = _SIZED[head]
        return self._cut(1 + width, self._length(width))

    def raw_or_none(self) -> bytes | None:
        """Like ``raw``, but nil gives None."""
        return None if self.is_nil() else self.raw()

    def text(self, bytes_max: int | None = None) -> str:
        """Read the value as UTF-8 text of at most ``bytes_max`` bytes, or raise ``BadPacket``.

        The msgpack type ``bin`` is rejected, as it is by HashiCorp's Serf agents. Invalid UTF-8 is rejected because it
        cannot be used as text.
        """
        try:
            return self._text(bytes_max).decode()
        except UnicodeDecodeError:
            raise BadPacket(f"{self._name} is not UTF-8") from None

    def shown_text(self) -> str:
        """Read text that will only be displayed or compared. Invalid and unprintable characters are replaced."""
        return shown(self._text(None))

    def _text(self, bytes_max: int | None) -> bytes:
        if self._data[self._offset] in _BINARY:
            raise self._wrong("text")
        data = self.raw()
        if bytes_max is not None and len(data) > bytes_max:
            raise BadPacket(f"{self._name} has {len(data)} bytes, the limit is {bytes_max}")
        return data

    def array(self, length_max: int) -> list[Value]:
        """Return the elements of a msgpack array, still undecoded. A nil value gives an empty list."""
        count, offset = self._container(0x90, _ARRAY, "a list", length_max)
        elements = []
        for _ in range(count):
            elements.append(Value(self._data, offset, self._name))
            offset = end_of(self._data, offset)
        return elements

    def mapping(self, length_max: int) -> list[tuple[Value, Value]]:
        """Return the (key, value) pairs of a msgpack map, in the order sent. A nil value gives an empty list."""
        count, offset = self._container(0x80, _MAP, "a map", length_max)
        pairs = []
        for _ in range(count):
            key = Value(self._data, offset, self._name)
            offset = end_of(self._data, offset)
            pairs.append((key, Value(self._data, offset, self._name)))
            offset = end_of(self._data, offset)
        return pairs

    def fields(self) -> Fields:
        """Locate the fields of this struct for look-up by name. For a nil value, every field has its zero value."""
        count, offset = self._container(0x80, _MAP, "a map", FIELDS_MAX)
        data = self._data
        size = len(self._data)
        index = dict[bytes, int]()
        for _ in range(count):
            key = value_at(data, offset, "a field's name")._text(None)
            offset = end_of(data, offset)
            index[key] = offset
            # A fast path for values of fixed size: most are, and this loop takes most of the time.
            step = _STEP[data[offset]] if offset < size else 0
            offset = offset + step if step and offset + step <= size else end_of(data, offset)
        return Fields(data, index, offset)

    def _wrong(self, expected: str) -> BadPacket:
        return BadPacket(f"{self._name} is not {expected}")

    def _unpack(self, head: int) -> float:
        try:
            value: float = _NUMBER[head].unpack_from(self._data, self._offset + 1)[0]
        except struct.error:
            raise BadPacket(_TOO_SHORT) from None
        return value

    def _length(self, width: int) -> int:
        return int.from_bytes(self._cut(1, width), "big")

    def _cut(self, begin: int, size: int) -> bytes:
        data = self._data[self._offset + begin : self._offset + begin + size]
        if len(data) < size:
            raise BadPacket(_TOO_SHORT)
        return data

    def _container(self, fixed: int, widths: dict[int, int], kind: str, length_max: int) -> tuple[int, int]:
        """Read the header of a msgpack array or map. Return the number of entries, and the offset of the
        first entry.
        """
        head = self._data[self._offset]
        if head == 0xC0:
            count = 0
            size = 1
        elif head & 0xF0 == fixed:
            count = head & 0x0F
            size = 1
        elif head in widths:
            count = self._length(widths[head])
            size = 1 + widths[head]
        else:
            raise self._wrong(kind)
        if count > length_max:
            raise BadPacket(f"{self._name} has {count} entries, the limit is {length_max}")
        return count, self._offset + size


class Fields:
    """A struct whose fields can be looked up by name. ``end`` is the offset just after the struct."""

    __slots__ = ("_data", "_index", "end")

    def __init__(self, data: bytes, index: dict[bytes, int], end: int) -> None:
        self._data = data
        self._index = index
        self.end = end

    def __getitem__(self, name: str) -> Value:
        """Return a field's value, or nil if it was not sent. If a field occurs twice, the last one is used,
        as in Go.
        """
        offset = self._index.get(name.encode())
        return Value(_NIL, 0, name) if offset is None else Value(self._data, offset, name)


# Each of the writers below returns the bytes of one value. Gossip uses old msgpack's "raw" types for both text and
# bytes (never ``d9`` or ``c4..c6``), because Serf's agents refuse text sent as ``bin``; msgspec cannot write those
# types. RPC uses the new types. A struct is a map whose keys are its field names, sorted by their bytes.


NIL = b"\xc0"

_HEAD_16 = struct.Struct(">BH")
_HEAD_32 = struct.Struct(">BI")

integer: Final[Callable[[int], bytes]] = msgspec.msgpack.encode
"""Encode an integer in its shortest form, which is unsigned unless the integer is negative."""

boolean: Final[Callable[[bool], bytes]] = msgspec.msgpack.encode

new_text: Final[Callable[[str], bytes]] = msgspec.msgpack.encode
"""Encode text with the str type of current msgpack, for RPC."""

new_binary: Final[Callable[[bytes], bytes]] = msgspec.msgpack.encode
"""Encode bytes with the bin type of current msgpack, for RPC."""


def raw(value: bytes) -> bytes:
    """Encode bytes for gossip, which uses the "raw" type of the old msgpack specification for both text and bytes."""
    size = len(value)
    if size < 32:
        return bytes((0xA0 | size,)) + value
    return (_HEAD_16.pack(0xDA, size) if size <= 0xFFFF else _HEAD_32.pack(0xDB, size)) + value


def raw_or_nil(value: bytes | None) -> bytes:
    """Like ``raw``, but None and empty bytes become nil, which is what Go sends for an unset slice."""
    return raw(value) if value else NIL


def text(value: str) -> bytes:
    """Encode text for gossip, which uses the "raw" type of the old msgpack specification for both text and bytes."""
    return raw(value.encode())


def array(elements: Sequence[bytes]) -> bytes:
    """Encode an array of values that are already encoded."""
    return msgspec.msgpack.encode([msgspec.Raw(element) for element in elements])


def mapping(pairs: Iterable[tuple[bytes, bytes]]) -> bytes:
    """Encode a msgpack map from keys and values that are already encoded.

    The pairs are not sorted, because Go's decoder accepts them in any order.
    """
    parts = [part for pair in pairs for part in pair]
    size = len(parts) // 2
    if size < 16:
        head = bytes((0x80 | size,))
    else:
        head = _HEAD_16.pack(0xDE, size) if size <= 0xFFFF else _HEAD_32.pack(0xDF, size)
    return head + b"".join(parts)


def fields(values: Mapping[str, bytes]) -> bytes:
    """Encode a struct from field names and already encoded values.

    Each name must be shorter than 32 bytes, because only such strings have the same encoding in the old and the current
    msgpack specification.
    """
    return msgspec.msgpack.encode({name: msgspec.Raw(values[name]) for name in sorted(values)})

"""LZW decompression as in Go's compress/lzw, which memberlist uses.

This variant has the least significant bit first, 8-bit literals, and codes of 9 to 12 bits. The decoder limits its
output, since one kilobyte can expand to hundreds of kilobytes. There is no encoder: HashiCorp's Serf agents compress
their messages, but dkv never does.
"""

from dkv.gossip.wire.limits import (
    BadPacket,
)

_CLEAR = 256
_END = 257
_WIDTH_MIN = 9
_WIDTH_MAX = 12
_CODE_MAX = (1 << _WIDTH_MAX) - 1

_LITERALS = [bytes((byte,)) for byte in range(256)] + [b"", b""]
"""The initial LZW code table. The last two entries are placeholders for the clear and end codes, and are not read."""


def lzw_decompress(data: bytes, bytes_max: int) -> bytes:
    """Decompress LZW data. Raises ``BadPacket`` if it is invalid, has no end code, or expands beyond ``bytes_max``.

    Two special cases of LZW are handled. A code may refer to the table entry that this same code creates. Once the code
    table is full, no entries are added until a clear code resets it.
    """
    table = _LITERALS.copy()
    width = _WIDTH_MIN
    last = b""
    output: list[bytes] = []
    output_bytes = bits = bit_count = 0
    for byte in data:
        bits |= byte << bit_count
        bit_count += 8
        if bit_count < width:
            continue
        code = bits & ((1 << width) - 1)
        bits >>= width
        bit_count -= width
        if code == _CLEAR:
            table = _LITERALS.copy()
            width = _WIDTH_MIN
            last = b""
            continue
        if code == _END:
            return b"".join(output)
        if code < len(table):
            string = table[code]
        elif code == len(table) and last:
            string = last + last[:1]
        else:
            raise BadPacket("invalid code in LZW-compressed data")
        output_bytes += len(string)
        if output_bytes > bytes_max:
            raise BadPacket(f"LZW data decompresses to more than {bytes_max} bytes")
        output.append(string)
        if last:
            table.append(last + string[:1])
        last = string
        if len(table) > _CODE_MAX:
            last = b""
        elif len(table) >> width:
            width += 1
    raise BadPacket("truncated LZW data")

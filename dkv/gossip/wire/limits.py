"""The limits on what gossip receives and sends, with their reasons, and the exceptions for bad input.

Anyone who reaches the port can send anything. So work and memory are bounded by these numbers and by the actual size of
the input, never by a size that the input claims.

An *agent* is HashiCorp's own Serf program. A *compound* is several messages in one datagram. A *push/pull* is an
exchange of two members' whole states over TCP.
"""

from __future__ import annotations

from typing import ClassVar


class BadPacket(Exception):
    """Received bytes that no well-behaved member sends.

    The message gives the reason for the log, and never quotes received text. ``kind`` is the label under which the
    packet is counted.
    """

    kind: ClassVar[str] = "malformed"


class WrongLabel(BadPacket):
    """The packet has another cluster's label."""

    kind = "label"


class NotOurKey(BadPacket):
    """The packet's encryption does not match ours, its key is unknown, or it was damaged."""

    kind = "encryption"


class TooMuch(BadPacket):
    """Received data exceeds a limit."""

    kind = "size"


class TooLarge(ValueError):
    """An outgoing message exceeds what members accept. That need not be a bug: its size may depend on others' input."""


# --- what is received -------------------------------------------------------------------------------------------------

DATAGRAM_BYTES_MAX = 65_535
"""The largest UDP payload. Serf's agents also accept any size, although they send at most 1,405 bytes."""

UNWRAPPED_BYTES_MAX = 64 * 1024
"""The size limit of one datagram after decompression, which is what it could hold uncompressed. Members fill packets to
1,400 bytes before compressing, but LZW can expand 1,400 bytes to 400 KB.
"""

WRAPS_MAX = 4
"""How deeply compounds and compressions may be nested. Serf's agents nest two (a compressed compound)."""

MESSAGES_MAX = 512
"""The most messages in one datagram, valid or not: twice what a compound's one-byte count can express."""

NODES_MAX = 16 * 1024
"""The most members in one push/pull. Reading each takes 30 to 60 microseconds, and the sender may be anyone."""

STREAM_BYTES_MAX = 2 * 1024 * 1024
"""The largest TCP message after decryption and decompression: ``NODES_MAX`` members of 100 bytes each. Newer agents
accept 20 MiB, which would take Python half a minute to read.
"""

USER_STATE_BYTES_MAX = 1024 * 1024
"""The limit for Serf's part of a push/pull, which has 20 bytes per member and 512 events of at most 512 bytes."""

COMPRESSED_BYTES_MAX = 256 * 1024
"""The size limit of a compressed TCP message, which takes half a second to decompress. Member entries compress at least
four to one, so ten thousand members fit.
"""

STRUCT_BYTES_MAX = 64 * 1024
"""The largest struct in a TCP message (a member, a header, a ping), including unknown fields."""

FIELDS_MAX = 32
"""The most fields in a msgpack struct. The largest known struct has 11; the rest is room for newer versions."""

NAME_BYTES_MAX = 255
"""The longest member name. Agents use the host name (at most 253 bytes); newer ones refuse more than 128."""

META_ACCEPTED_BYTES_MAX = 1400
"""The size limit of a member's received metadata. Agents accept any size, but metadata larger than a packet could never
be passed on by gossip.
"""

TAGS_MAX = META_ACCEPTED_BYTES_MAX // 2
"""The most tags of a member. More would not fit into its metadata."""

FILTERS_MAX = 64
"""The most filters in a query, and the most names in a filter. An encoded query has at most 1,024 bytes."""

KEYS_LISTED_MAX = 64
"""The most keys in an answer to list-keys. An answer has at most 1,024 bytes, and a key takes 25 or more."""

EVENTS_MAX = 4096
"""The most Lamport times in a push/pull's event buffer, and the most events of one time. Serf's EventBuffer is 512 by
default, but can be raised.
"""

# --- what is sent -----------------------------------------------------------------------------------------------------

PACKET_BYTES_MAX = 1400
"""The largest packet sent (memberlist's UDPBufferSize). It fits an Ethernet frame under any usual tunnel."""

PARTS_MAX = 127
"""The most parts of a compound. memberlist before 0.3.1 doubles the count in 8 bits, and misreads larger packets."""

META_BYTES_MAX = 512
"""The limit for our own encoded tags (memberlist's MetaMaxSize)."""

USER_EVENT_BYTES_MAX = 512
"""The limit for the name and payload of our own user events (Serf's UserEventSizeLimit)."""

QUERY_BYTES_MAX = QUERY_RESPONSE_BYTES_MAX = 1024
"""The limits for an encoded query and response (Serf's QuerySizeLimit and QueryResponseSizeLimit)."""

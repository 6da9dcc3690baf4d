"""The size limits on what gossip receives and sends, with their reasons, and the exceptions for bad input.

Anyone who can reach the gossip port can send arbitrary data. So CPU time and memory are bounded by these limits and by
the actual size of the input, never by a size that the input declares.

An *agent* is HashiCorp's own Serf program. A *compound* is several messages in one datagram. A *push/pull* is an
exchange of two members' whole states over TCP.
"""

from typing import ClassVar


class BadPacket(Exception):
    """Raised for received bytes that no correctly working member would send.

    The error message gives the reason for the log, and never quotes received text. ``kind`` is the metrics label under
    which the rejected packet is counted.
    """

    kind: ClassVar[str] = "malformed"


class WrongLabel(BadPacket):
    """The packet has another cluster's label."""

    kind = "label"


class NotOurKey(BadPacket):
    """A packet cannot be decrypted.

    Either only one side has encryption turned on, or the sender's key is not in our keyring, or the packet is damaged.
    """

    kind = "encryption"


class TooMuch(BadPacket):
    """Received data exceeds a limit."""

    kind = "size"


class TooLarge(ValueError):
    """An outgoing message is larger than other members accept.

    This is not necessarily a bug, because the size of a message may depend on data received from others.
    """


# --- what is received -------------------------------------------------------------------------------------------------

DATAGRAM_BYTES_MAX = 65_535
"""The largest datagram accepted, which is large enough for any UDP payload.

HashiCorp's Serf agents accept datagrams of any size too, although they send at most 1,405 bytes.
"""

UNWRAPPED_BYTES_MAX = 64 * 1024
"""The maximum size of one datagram after decompression.

A limit is needed because LZW can expand 1,400 received bytes to 400 KB. The value is the largest possible size of an
uncompressed datagram. Real members stay far below it, because they put at most 1,400 bytes into a packet before
compressing it.
"""

WRAPS_MAX = 4
"""The maximum nesting depth of compound (multi-message) and compression wrappers in a datagram.

HashiCorp's Serf agents use a depth of two: a compressed compound message.
"""

MESSAGES_MAX = 512
"""The maximum number of messages in one datagram, including invalid ones.

A compound (multi-message) packet has a one-byte message count. This limit is twice the range of that count.
"""

NODES_MAX = 16 * 1024
"""The maximum number of members in one exchange of whole states over TCP (a push/pull).

Decoding takes 30 to 60 microseconds per member, and the sender is not trusted.
"""

STREAM_BYTES_MAX = 2 * 1024 * 1024
"""The maximum size of a TCP message after decryption and decompression.

It has room for ``NODES_MAX`` members of 100 bytes each. Newer Serf agents accept 20 MiB, which Python would need half a
minute to decode.
"""

USER_STATE_BYTES_MAX = 1024 * 1024
"""The maximum size of the Serf layer's state in an exchange of whole states (a push/pull).

That state holds 20 bytes per member, and up to 512 user events of at most 512 bytes each.
"""

COMPRESSED_BYTES_MAX = 256 * 1024
"""The maximum size of a compressed TCP message. A message of this size takes half a second to decompress.

Member entries compress by a factor of at least four, so ten thousand members fit.
"""

STRUCT_BYTES_MAX = 64 * 1024
"""The largest struct in a TCP message (a member, a header, a ping), including unknown fields."""

FIELDS_MAX = 32
"""The maximum number of fields in a msgpack struct.

The largest known struct has 11 fields. The limit leaves room for fields that newer versions add.
"""

NAME_BYTES_MAX = 255
"""The maximum length of a member name, in bytes.

HashiCorp's Serf agents use their host name, which has at most 253 bytes. Newer agents reject names of more than 128
bytes.
"""

META_ACCEPTED_BYTES_MAX = 1400
"""The maximum size of the metadata (encoded tags) accepted from another member.

HashiCorp's Serf agents accept any size, but metadata larger than a packet could never be forwarded by gossip.
"""

TAGS_MAX = META_ACCEPTED_BYTES_MAX // 2
"""The maximum number of tags per member. More tags would not fit into the member's metadata."""

FILTERS_MAX = 64
"""The maximum number of filters in a query, and also of member names in one filter.

For comparison, a whole encoded query has at most 1,024 bytes.
"""

KEYS_LISTED_MAX = 64
"""The maximum number of encryption keys accepted in an answer to the list-keys query.

A valid answer stays below this, because it has at most 1,024 bytes and each key takes 25 or more.
"""

EVENTS_MAX = 4096
"""The limit on the user events that are accepted in one exchange of whole states (a push/pull).

The events come in groups, one for each Lamport time. The limit applies both to the number of groups and to the number
of events in a group. A Serf agent keeps 512 groups by default, but its EventBuffer setting can raise that.
"""

# --- what is sent -----------------------------------------------------------------------------------------------------

PACKET_BYTES_MAX = 1400
"""The maximum size of a sent packet (memberlist's UDPBufferSize).

Such a packet fits into an Ethernet frame even with the overhead of any common network tunnel.
"""

PARTS_MAX = 127
"""The maximum number of messages that are combined into one compound packet.

memberlist before 0.3.1 multiplies the message count by two in an 8-bit integer, so it misreads packets with more
messages.
"""

META_BYTES_MAX = 512
"""The limit for our own encoded tags (memberlist's MetaMaxSize)."""

USER_EVENT_BYTES_MAX = 512
"""The limit for the name and payload of our own user events (Serf's UserEventSizeLimit)."""

QUERY_BYTES_MAX = QUERY_RESPONSE_BYTES_MAX = 1024
"""The limits for an encoded query and response (Serf's QuerySizeLimit and QueryResponseSizeLimit)."""

"""The settings of a gossip agent."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path

from dkv.gossip.memberlist.profiles import LAN, Profile
from dkv.gossip.wire.encryption import Keyring
from dkv.gossip.wire.particulars import Address


@dataclass(frozen=True, slots=True, kw_only=True)
class Options:
    """The settings of one member of a Serf cluster.

    - ``address``: where to listen, on UDP and TCP. The host may be a name, and port 0 picks a free port.
    - ``join``: the seed members. They are tried until one answers. A seed is tried again whenever this member does not
      see it as alive, so that separated parts of the cluster merge.
    - ``directory``: holds ``serf.snapshot`` and ``keyring.json``. The keys in ``keyring.json`` take precedence over
      ``keyring``.
    - ``rpc``: where to serve ``serf ... -rpc-addr``; None turns RPC off.
    - ``rpc_token``: the token that RPC clients must present; empty if none is needed.
    """

    address: Address
    directory: Path
    profile: Profile = LAN
    label: bytes = b""
    keyring: Keyring | None = None
    rpc: Address | None = None
    rpc_token: str = ""
    join: tuple[Address, ...] = ()
    advertise: Address | None = None
    """The IP address and port announced to other members. None announces the listening address."""
    hosts: Mapping[str, str] = field(default_factory=dict)
    """Maps member names to host names.

    If a member is no longer at the IP address saved in the snapshot file, it is looked up by its host name.
    """
    identity_tag: str = ""
    """The name of the gossip tag whose value identifies a member.

    If a known member name appears at a new address with the same value of this tag, it is treated as the same member,
    which has moved.
    """

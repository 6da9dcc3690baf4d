"""How one member of a Serf cluster is set up: where it listens, whom it asks first, what it shares with the others."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path

from dkv.gossip.memberlist.profiles import LAN, Profile
from dkv.gossip.wire.encryption import Keyring
from dkv.gossip.wire.particulars import Address


@dataclass(frozen=True, slots=True, kw_only=True)
class Options:
    """``address``: where it listens, UDP and TCP; the host may be a name, and port 0 is any that is free.

    ``join``: any members, tried until one answers, and later again while one is not alive in our view, so that islands
    merge. ``directory``: keeps ``serf.snapshot`` and ``keyring.json``; the latter outweighs ``keyring``. ``rpc``: where
    ``serf ... -rpc-addr`` is served, None: nowhere; ``rpc_token``: what its clients must show, empty: nothing.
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
    """The IP address and port that others are told; None: where it listens."""
    hosts: Mapping[str, str] = field(default_factory=dict)
    """The host names of members, by which they are found if they are no longer where the snapshot has them."""
    identity_tag: str = ""
    """Members with the same name and the same value in this tag are one member, at whatever address."""

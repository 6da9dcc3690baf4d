"""Builds a dkv node's command line: the user's ``--node-command``, followed by the testbed's flags.

In dkv, a later flag overrides earlier flags, environment variables and the settings file. The testbed therefore omits a
flag in ``DEFAULTS`` if the user's command already sets that option. It always passes its other flags, such as addresses
and certificates, because it depends on them.
"""

import json
import os
import re
import shlex
import tomllib
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from dkv_harness.cluster.configuration.conditions import PRODUCTION_QUOTA_BYTES
from dkv_harness.cluster.configuration.roster import Node, Roster

DEFAULTS = frozenset(
    {"--gossip-key", "--gossip-profile", "--on-follower", "--plain-http", "--secret-file", "--state-bytes-max"}
)
GOSSIP_PROFILE = "local"


@dataclass(frozen=True, slots=True)
class Home:
    """The paths of a node's files."""

    data_dir: str
    gossip_key: str = ""
    certificate: str = ""
    key: str = ""
    authority: str = ""
    root_token: str = ""
    secret: str = ""


def command_line(roster: Roster, name: str, home: Home, cwd: Path = Path()) -> list[str]:
    """Return the command line that starts a dkv node. For other systems, the roster stores the command lines.

    In a new cluster, the first node creates the cluster, and each later node joins through the previous node. Once the
    cluster exists (``roster.founded``), every node gets the addresses of all others as ``--join``. A node whose data
    directory was wiped then rejoins, and can never create a second cluster.
    """
    node = roster.node(name)
    replaced = DEFAULTS & _set_by(roster.command, cwd)
    words = [*node.entry, *roster.command]
    for flag, value in _flags(roster, node, home).items():
        if flag not in replaced:
            words += [flag, value]
    return words


def overridden(roster: Roster) -> list[str]:
    """Return the flags that the user's ``--node-command`` sets in vain, because the testbed overrides them."""
    ours = _flags(roster, roster.nodes[0], Home("")).keys() - DEFAULTS
    return sorted(ours & _set_by(roster.command, Path()))


def _set_by(command: Sequence[str], cwd: Path) -> set[str]:
    """Return the names of the dkv options that ``command`` sets, each spelled as a flag.

    An option can be set by a flag, by ``env DKV_…=``, or in the settings file that the command names.
    """
    words = [part for word in command for part in _words_in(word)]
    names: list[str] = []
    for word, following in zip(words, [*words[1:], ""], strict=True):
        key, _, value = word.partition("=")
        if match := re.fullmatch(r"(?:--|DKV_)([\w-]+)", key):
            names.append(match[1])
        if key in ("--config", "DKV_CONFIG"):
            names += _settings_in(cwd / os.path.expanduser(value or following))
    return {"--" + name.lower().replace("_", "-") for name in names}


def _words_in(word: str) -> list[str]:
    """Return a list with the command-line argument ``word``, followed by its shell tokens if it contains a space.

    Such an argument may be a script, like the argument of ``sh -c``.
    """
    with suppress(ValueError):
        if " " in word:
            return [word, *shlex.split(word)]
    return [word]


def _settings_in(file: Path) -> list[str]:
    try:
        data = file.read_bytes()
        return list(tomllib.loads(data.decode(json.detect_encoding(data))))  # The node also reads UTF-16.
    except OSError, ValueError:  # The node will say what is wrong with the file.
        return []


def _flags(roster: Roster, node: Node, home: Home) -> dict[str, str]:
    flags = ["--id", node.name, "--rest", node.rest, "--raft", node.raft, "--data-dir", home.data_dir]
    flags += ["--gossip", node.gossip, "--gossip-profile", GOSSIP_PROFILE, "--gossip-rpc", node.gossip_rpc]
    if roster.encrypted:
        flags += ["--gossip-key", home.gossip_key]
    if roster.tls:
        flags += ["--tls-cert", home.certificate, "--tls-key", home.key, "--tls-ca", home.authority]
        flags += ["--plain-http", "refuse"]
    if roster.tokens:
        flags += ["--token-file", home.root_token]
    if roster.production:
        flags += ["--secret-file", home.secret, "--on-follower", "forward"]
        flags += ["--state-bytes-max", str(PRODUCTION_QUOTA_BYTES)]
    if roster.round_trip_s:
        flags += ["--link-delay", str(roster.round_trip_s / 2)]
    if roster.flush_s:
        flags += ["--flush-delay", str(roster.flush_s)]
    if contacts := _contacts(roster, node):
        flags += ["--join", ",".join(contact.gossip for contact in contacts)]
    if node.fault:
        flags += ["--fault-port", node.fault.rpartition(":")[2]]
    flags += roster.layout.flags(node.name)
    return dict(zip(flags[::2], flags[1::2], strict=True))


def _contacts(roster: Roster, node: Node) -> tuple[Node, ...]:
    if roster.founded:
        return tuple(other for other in roster.nodes if other != node)
    before = roster.nodes.index(node) - 1
    return () if before < 0 else (roster.nodes[before],)

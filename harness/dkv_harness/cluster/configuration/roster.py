"""The ``Roster`` of a local cluster, stored as ``cluster.json``: its nodes, their addresses, and how they are started.

A name is never used twice in one run directory, because a node that left keeps its data on disk and must not be
mistaken for a new one. ``node_flags`` builds each node's command line from the roster.
"""

import dataclasses
import json
from collections.abc import Callable
from dataclasses import asdict, dataclass, replace
from typing import Any

from dkv_harness.cluster.configuration import ports
from dkv_harness.cluster.configuration.layout import Layout
from dkv_harness.cluster.configuration.spec import NodeOptions
from dkv_harness.errors import Refused, UsageError

FORMAT = 2
"""The version of ``cluster.json``. In version 1, nodes did not gossip."""
NODES_MAX = 99
"""The most nodes that a cluster can have: a block of ports has room for no more (see ``ports``)."""


@dataclass(frozen=True, slots=True)
class Place:
    """Where a node runs. It listens on ``host``. ``entry`` is a command prefix that runs a program in that place, such
    as a network namespace.
    """

    host: str = ports.HOST
    entry: tuple[str, ...] = ()


HERE = Place()
"""The default place: this machine's loopback address, where nodes differ only in their ports."""

Places = Callable[[int], Place]
"""A function that returns the place of the node with a given number."""


@dataclass(frozen=True, slots=True)
class Node:
    """One node of the roster. Each address is ``host:port``, or "" if the node has none.

    ``gossip_rpc`` answers ``serf members -rpc-addr=…``, and ``fault`` is the port for injecting faults. ``entry`` is
    the command prefix of its ``Place``. For a system other than dkv, ``commands`` has the whole command line of each of
    the node's processes.
    """

    name: str
    rest: str
    raft: str
    gossip: str = ""
    gossip_rpc: str = ""
    fault: str = ""
    entry: tuple[str, ...] = ()
    commands: tuple[tuple[str, ...], ...] = ()

    @property
    def addresses(self) -> tuple[str, ...]:
        """All addresses that the node has."""
        return tuple(filter(None, (self.rest, self.raft, self.gossip, self.gossip_rpc, self.fault)))

    @property
    def ports(self) -> tuple[int, ...]:
        """The ports of ``addresses``, with the REST port first."""
        return tuple(int(address.rpartition(":")[2]) for address in self.addresses)


@dataclass(frozen=True)
class Roster(NodeOptions):
    """The nodes of a cluster, and the options with which they are started.

    - ``command``: the command that starts a node, without its flags.
    - ``told``: whether the user chose that command. Otherwise it uses whichever Python runs dkv-harness.
    - ``offset``: the offset of the block of ports.
    - ``founded``: whether the cluster has acknowledged its first write.
    """

    command: tuple[str, ...]
    nodes: tuple[Node, ...]
    next_number: int
    offset: int
    founded: bool = False
    system: str = "dkv"
    told: bool = False

    @property
    def names(self) -> tuple[str, ...]:
        """The nodes' names, oldest first."""
        return tuple(node.name for node in self.nodes)

    def node(self, name: str) -> Node:
        """Return the node of that name. Raises UsageError if there is none."""
        for node in self.nodes:
            if node.name == name:
                return node
        raise UsageError(f"no node is called {name}: there are {', '.join(self.names)}")


def check_count(count: int) -> None:
    """Raise UsageError unless ``count`` is from 1 to NODES_MAX."""
    if not 1 <= count <= NODES_MAX:
        raise UsageError(f"a cluster has 1 to {NODES_MAX} nodes, not {count}")


def new_roster(
    count: int,
    offset: int,
    command: tuple[str, ...],
    *,
    system: str = "dkv",
    places: Places = lambda _: HERE,
    **options: Any,
) -> Roster:
    """Return a ``Roster`` (node list) for a new cluster with the nodes n1 to n<count>.

    ``offset`` is added to all port numbers. ``options`` are fields of ``NodeOptions``.
    """
    check_count(count)
    empty = Roster(command, (), 1, offset, system=system, **options)
    nodes = tuple(_node(empty, number, offset, places(number)) for number in range(1, count + 1))
    return replace(empty, nodes=nodes, next_number=count + 1)


def with_new_node(roster: Roster, offset: int, place: Place = HERE) -> tuple[Roster, Node]:
    """Return the roster with one more node, and that node. Its name has the next number that was never used."""
    if roster.next_number > NODES_MAX:
        raise Refused(
            f"this run directory has used all {NODES_MAX} node names, and names are never reused: start a new cluster "
            "in another directory"
        )
    node = _node(roster, roster.next_number, offset, place)
    return replace(roster, nodes=(*roster.nodes, node), next_number=roster.next_number + 1), node


def without_node(roster: Roster, name: str) -> Roster:
    """Return the roster without that node. Its name is not given out again."""
    gone = roster.node(name)
    return replace(roster, nodes=tuple(node for node in roster.nodes if node != gone))


def _node(roster: Roster, number: int, offset: int, place: Place) -> Node:
    gossips = roster.system == "dkv"
    its = ports.ports_of(number, offset)
    return Node(
        name=f"n{number}",
        rest=f"{place.host}:{its.rest}",
        raft=f"{place.host}:{its.raft}",
        gossip=f"{place.host}:{its.gossip}" if gossips else "",
        gossip_rpc=f"{place.host}:{its.gossip_rpc}" if gossips else "",
        # The node serves its fault port on loopback only, wherever it runs.
        fault=f"{ports.HOST}:{its.fault}" if roster.fault_ports else "",
        entry=place.entry,
    )


def with_command(roster: Roster, given: tuple[str, ...], own: tuple[str, ...]) -> Roster:
    """Return a copy of the roster with an updated command for starting nodes.

    ``given`` is the user's command, and is used unless it is empty. Otherwise the stored command is kept, with one
    exception. If it was not chosen by the user, its start is replaced by ``own``, the default command with the running
    Python. The reason is that the virtual environment in which the cluster was created may be gone or outdated. Further
    arguments, such as ``--config``, are kept.
    """
    if given:
        return replace(roster, command=given, told=given[: len(own)] != own)
    words = roster.command
    end = words.index(own[-1]) + 1 if own[-1] in words else 0
    is_ours = [word for word in words[1:end] if word != "-P"] == [word for word in own[1:] if word != "-P"]
    return replace(roster, command=own + words[end:]) if is_ours and not roster.told else roster


def encode(roster: Roster) -> str:
    """Return the text of ``cluster.json``."""
    return json.dumps({"format": FORMAT, **asdict(roster)}, indent=2) + "\n"


_OLDER = "this cluster was started by an older version, whose nodes do not gossip: `dkv-harness clean` deletes it"
_NEWER = "cluster.json was written by a newer version of dkv-harness: use that one"


def decode(text: bytes | str) -> Roster:
    """Parse ``cluster.json``, in any UTF encoding. Raises Refused if it is damaged or of another format."""
    try:
        fields = json.loads(text)
        if (written := fields.pop("format")) != FORMAT:
            raise Refused(_OLDER if written < FORMAT else _NEWER)
        if fields.keys() - {field.name for field in dataclasses.fields(Roster)}:
            raise Refused(_NEWER)
        nodes = tuple(map(_decoded_node, fields.pop("nodes")))
        layout = fields.get("layout", {})
        fields["layout"] = Layout(**{**layout, "zones": tuple(layout.get("zones", ()))})
        return _validated(Roster(command=tuple(fields.pop("command")), nodes=nodes, **fields))
    except (ValueError, TypeError, KeyError, AttributeError, UsageError) as error:
        why = str(error) if isinstance(error, ValueError | UsageError) else repr(error)
        raise Refused(
            f"cluster.json is damaged ({why}), so the list of nodes is lost. Their data is still in the folder "
            "`nodes` beside it. Restore a copy of the file, or delete the cluster with `dkv-harness clean`"
        ) from error


def _decoded_node(fields: dict[str, Any]) -> Node:
    node = Node(**fields)
    return replace(node, entry=tuple(node.entry), commands=tuple(map(tuple, node.commands)))


def _validated(read: Roster) -> Roster:
    """Return the roster if it is plausible. Otherwise raise ValueError, or whatever error a wrong type causes."""
    numbers = (read.offset, read.next_number, *(port for node in read.nodes for port in node.ports))
    if not read.nodes or not all(isinstance(number, int) and number >= 0 for number in numbers):
        raise ValueError("it lists no nodes, or invalid ports")
    if not read.command or not all(isinstance(word, str) for word in read.command):
        raise ValueError("it has no node command")
    return read

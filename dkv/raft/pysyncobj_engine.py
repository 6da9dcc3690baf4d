"""Builds pysyncobj's engine without its threads, sockets, files and pickles. No other file imports pysyncobj.

dkv hooks into pysyncobj in these places: a ``Transport`` (public); ``createJournal``, ``Serializer`` and
``monotonicTime`` (module-level names of ``pysyncobj.syncobj``); and the private methods that ``_Engine`` overrides.
pysyncobj's version and source are pinned and checked at startup, because these hooks and the rules in ``guard`` depend
on that exact source. ``docs/internals/raft.md`` has the reasons.
"""

from __future__ import annotations

import hashlib
import inspect
import os
import zlib
from collections.abc import Callable
from functools import lru_cache
from operator import attrgetter
from typing import TYPE_CHECKING, Any

import pysyncobj.syncobj as engine
from pysyncobj import FAIL_REASON as FAIL_REASON
from pysyncobj import SyncObj, SyncObjConf
from pysyncobj.journal import Journal
from pysyncobj.node import Node
from pysyncobj.poller import Poller
from pysyncobj.transport import Transport
from pysyncobj.version import VERSION

from dkv.errors import FatalError
from dkv.raft.contracts import CheckpointHeader, Entry, NodeId
from dkv.raft.log import Log
from dkv.raft.options import PROPOSAL_BYTES_MAX, Options
from dkv.runtime.clock import Clock
from dkv.runtime.linux import restore_inet_ntop

if TYPE_CHECKING:
    from dkv.raft.library import Library

restore_inet_ntop()

NEVER_S = 1e8
"""A timeout of three years, which effectively switches off pysyncobj's own election and compaction timers."""

FRAGMENT_BYTES = PROPOSAL_BYTES_MAX + 1024
"""The entry size at which pysyncobj would split an entry into fragments.

pysyncobj reassembles fragments incorrectly. So this value is set above the largest possible entry, and no entry is ever
split.
"""

_DO_NOTHING: Any = staticmethod(bool)
"""A method without effect, for at most one argument. It is a built-in, so that a call needs no interpreter frame."""

LEADER = 2
_PINNED_VERSION = "0.3.17"
_PINNED_SHA256 = "e8bdf06797085d734df86e24ab4802fe87893dff77268565ec036f7ad4a1cfe4"


def check_pin() -> None:
    """Raise ``FatalError`` unless the source of the installed pysyncobj is identical to the audited version."""
    source = inspect.getsource(engine).encode()
    if VERSION != _PINNED_VERSION or hashlib.sha256(source).hexdigest() != _PINNED_SHA256:
        raise FatalError(
            f"pysyncobj {VERSION} is not the audited {_PINNED_VERSION}; dkv's safety depends on exactly that code: "
            f"install pysyncobj=={_PINNED_VERSION}"
        )


class _Peer(Node):
    """pysyncobj's ``Node`` for a node id. Its hash is the same in every process, so seeded simulations are
    reproducible.
    """

    __slots__ = ("__hash__",)  # A built-in method in a slot is called without an interpreter frame.
    id: Any = property(attrgetter("_id"))

    def __init__(self, id: NodeId, **kwargs: Any) -> None:
        super().__init__(id, **kwargs)
        self.__hash__ = zlib.crc32(id.encode()).__hash__  # type: ignore[method-assign]


Peer = lru_cache(maxsize=256)(_Peer)
"""Returns one cached ``_Peer`` per node id, as pysyncobj looks nodes up in sets and dicts about 30 times per entry."""


class _NoSockets(Poller):
    """A poller that does nothing. pysyncobj's own would make a system call in each tick, although it has no sockets."""

    poll = _DO_NOTHING


class _LogJournal(Journal):
    """Presents dkv's ``Log`` as a pysyncobj ``Journal``, which addresses entries by their offset."""

    # The methods that run for each entry are bound to those of the list and the log, which need no interpreter frame.
    __slots__ = ("__getitem__", "__len__", "add", "log", "setRaftCommitIndex", "snapshot")

    def __init__(self, log: Log) -> None:
        self.log = log
        self.__getitem__ = log.entries.__getitem__
        self.__len__ = log.entries.__len__
        self.add = log.add
        self.setRaftCommitIndex = log.set_commit_index
        self.snapshot: CheckpointHeader | None = None

    def clear(self) -> None:
        assert self.snapshot is not None, "pysyncobj clears the log, but no snapshot is being installed"
        header, self.snapshot = self.snapshot, None
        self.log.reset((header.previous, header.last), header.voters)

    def deleteEntriesFrom(self, offset: int) -> None:
        self.log.truncate_from(self.log.first_index + offset)

    def deleteEntriesTo(self, offset: int) -> None:
        raise FatalError("bug in dkv: its Raft library tried to trim the log. Nothing was trimmed; restart the node")

    def _destroy(self) -> None:
        pass

    def getRaftCommitIndex(self) -> int:
        return self.log.commit_index

    def setCurrentTerm(self, term: int, vote: NodeId | None) -> None:
        self.log.set_hard_state(term, vote)

    def getCurrentTerm(self) -> int:
        return self.log.term

    def getVotedForNodeId(self) -> NodeId | None:
        return self.log.vote


class _NoDumps(os.PathLike[str]):
    """A stub for pysyncobj's ``Serializer``, because dkv stores and transfers states itself (see ``snapshots``).

    It includes two workarounds. First, pysyncobj learns where the log begins by calling ``deserialize`` in its first
    tick, but only if its dump file exists. So this object also acts as the path of that file, and points to this source
    file.

    Second, ``getTransmissionData`` returns dummy data, because None would make pysyncobj spin in a loop. dkv replaces
    the resulting message with a ``SnapshotNotice``.
    """

    def __init__(self, journal: _LogJournal, me: NodeId) -> None:
        self._journal = journal
        self._me = me
        self.installing = False

    def __fspath__(self) -> str:
        return os.path.abspath(__file__)

    def checkSerializing(self) -> tuple[int, None]:
        return 0, None

    def serialize(self, data: Any, index: int) -> None:
        raise FatalError("pysyncobj must not dump the state")

    def getTransmissionData(self, node: Node) -> tuple[str, bool, bool]:
        return "pull a snapshot", True, True

    cancelTransmisstion = _DO_NOTHING

    def setTransmissionData(self, data: Any) -> bool:
        return self.installing

    def deserialize(self) -> tuple[None, Entry, Entry, list[Node]]:
        log = self._journal.log
        if self._journal.snapshot is not None:
            header = self._journal.snapshot
            self.installing = False
            return None, header.last, header.previous, [Peer(node) for node in header.voters]
        return None, log.entries[1], log.entries[0], [Peer(node) for node in log.voters if node != self._me]


class _Transport(Transport):
    """A pysyncobj ``Transport`` that passes each outgoing message to dkv's adapter ``Library``, at once and
    in order.
    """

    ready = True

    def __init__(self, library: Library) -> None:
        super().__init__(None, None, None)
        self._library = library
        self.send = library.outgoing

    def addNode(self, node: Node) -> None:
        self._library.peer_joined(node.id)

    def dropNode(self, node: Node) -> None:
        pass

    def destroy(self) -> None:
        pass


class _Engine(SyncObj):
    """pysyncobj's ``SyncObj``, changed to apply entries through dkv's adapter, send small appends, and never compact.

    Its helpers that run for each entry are methods of the adapter, because that is compiled.
    """

    # Python reads slots faster than a dict of this many attributes, and can then also cache the lookup of methods.
    __slots__ = (
        *(f"_SyncObj{name}" for name in SyncObj.__static_attributes__ if name.startswith("__")),
        "_SyncObj__doApplyCommand",
        "_SyncObj__getCurrentLogIndex",
        "_SyncObj__getEntries",
    )

    _SyncObj__tryLogCompaction = _DO_NOTHING  # dkv trims the log itself.

    _checkCommandsToApply = _DO_NOTHING
    append_proposals = SyncObj._checkCommandsToApply
    """The last step of a tick, which the adapter runs on its own. It stops early once a heartbeat period has passed."""

    def __init__(self, library: Library, *args: Any, **kwargs: Any) -> None:
        self._SyncObj__doApplyCommand = library.apply_next
        self._SyncObj__getCurrentLogIndex = library.last_index
        self._SyncObj__getEntries = library.entries
        super().__init__(*args, **kwargs)
        self._SyncObj__commandsQueue = library.proposals

    def __dir__(self) -> list[str]:
        """Hide all attributes from pysyncobj's search for replicated methods, which would read unset slots."""
        return []


def _install_hooks(clock: Clock) -> None:
    stock_journal = engine.createJournal
    stock_serializer = engine.Serializer
    if not getattr(stock_journal, "is_dkv", False):

        def journal(file: Any = None) -> Any:
            return file if isinstance(file, Journal) else stock_journal(file)

        def serializer(file: Any, *rest: Any) -> Any:
            return file if isinstance(file, _NoDumps) else stock_serializer(file, *rest)

        journal.is_dkv = True  # type: ignore[attr-defined]
        engine.createJournal = journal
        engine.Serializer = serializer
        engine.PIPE_NOTIFIER_ENABLED = False
    engine.monotonicTime = clock.now


def assemble(library: Library, me: NodeId, log: Log, options: Options, clock: Clock) -> _Engine:
    """Build a pysyncobj engine that uses ``log`` and reports to the adapter ``library``. It has not been ticked yet."""
    check_pin()
    _install_hooks(clock)
    journal = _LogJournal(log)
    seam = _Transport(library)
    dumps = _NoDumps(journal, me)
    conf = _configuration(options, journal, dumps, library.state_changed)
    others = [Peer(node) for node in log.voters if node != me]
    made = _Engine(library, Peer(me), others, conf, nodeClass=Peer, transport=seam)
    assert made._SyncObj__raftLog is journal, "the journal was not injected"
    made._poller = _NoSockets()
    made.journal = journal
    made.dumps = dumps
    made.seam = seam
    return made


def _configuration(
    options: Options, journal: _LogJournal, dumps: _NoDumps, role_changed: Callable[[int, int], None]
) -> SyncObjConf:
    def never_called(*_: Any) -> None:
        raise FatalError("pysyncobj must neither dump nor load the state")

    return SyncObjConf(
        autoTick=False,
        pollerType="select",
        appendEntriesUseBatch=True,  # a tick sends only heartbeats; other appends are sent by ``replicate``
        appendEntriesPeriod=options.heartbeat_s,
        appendEntriesBatchSizeBytes=FRAGMENT_BYTES,
        leaderFallbackTimeout=options.check_quorum_s,
        raftMinTimeout=NEVER_S,
        raftMaxTimeout=2 * NEVER_S,
        connectionTimeout=2 * NEVER_S,
        commandsWaitLeader=False,
        logCompactionMinEntries=2**62,
        logCompactionMinTime=NEVER_S,
        dynamicMembershipChange=True,
        journalFile=journal,
        fullDumpFile=dumps,
        serializer=never_called,
        deserializer=never_called,
        useFork=False,
        onStateChanged=role_changed,
    )

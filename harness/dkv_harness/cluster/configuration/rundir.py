"""The run directory, which holds a cluster's data, logs and bookkeeping, and by which later commands find it.

    .gitignore          only if `up` has created the directory
    cluster.json        the roster (written atomically)
    lock                held by the supervisor for as long as it lives; has its process id
    control.sock        the supervisor's socket
    supervisor.log
    acts.jsonl          what was done to the nodes, and when
    links.json          the delays of links, which a restarted node gets again
    flood-ID.jsonl      what a running flood has got done
    gossip.key          made by `up --gossip-key`
    cluster.secrets/    made by `up --tls`, `--tokens` and `--production`
    nodes/n1/           data/, stderr.log and stdout.log
    cluster.services/   the logs of a set-up file's services
    import.pending      only while a new cluster lacks the data of its set-up file

The lock tells whether the cluster is running. The kernel releases it when its holder ends, in whatever way. So a
process id that is read from it while it is held can never be a recycled one.
"""

import base64
import fcntl
import os
import re
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path
lazy import secrets
lazy import shutil

from dkv_harness.cluster.configuration import roster as rosters
from dkv_harness.cluster.configuration.roster import Roster
from dkv_harness.cluster.configuration.spec import DKV
from dkv_harness.errors import HarnessError, Refused, UsageError
from dkv_harness.runtime.masking import hide_arguments, masked, masked_message
from dkv_harness.runtime.node_names import NODE_NAME, by_number

ENVIRONMENT = "DKV_RUN_DIR"
DEFAULT = ".dkv"
LOCK_ATTEMPTS = 10
LOCK_PAUSE_S = 0.01
"""The pause between attempts to take the run directory's lock. ``LOCK_ATTEMPTS`` is the number of attempts.

One failed attempt does not prove that a supervisor is running. Other commands also take the lock for a few
microseconds, to test whether it is free.
"""
READY = re.compile(r'"event": ?"ready"')
"""Matches the ``ready`` event in a node's standard output.

The whole output can be searched, because each start of the node adds only a few lines.
"""
GOSSIP_KEY_BYTES = 32
"""The size of an AES-256 key, as `serf keygen` makes them."""
LOG_LINE_BYTES_MAX = 4096
"""The number of bytes that are read per requested line when the end of a log is fetched.

It assumes that log lines are on average no longer than this.
"""
GITIGNORE = b"# Created by dkv-harness: this folder holds a cluster's secrets and data.\n*\n"
"""The content of the .gitignore that the testbed writes into a run directory.

A .gitignore with any other content is assumed to have been written by the user.
"""


class RunDir:
    """The paths of a run directory, and access to the few files that the harness itself writes."""

    def __init__(self, path: Path) -> None:
        self.path = path.resolve()

    @property
    def control(self) -> Path:
        """The supervisor's unix socket."""
        return self.path / "control.sock"

    @property
    def supervisor_log(self) -> Path:
        """The supervisor's log."""
        return self.path / "supervisor.log"

    @property
    def acts(self) -> Path:
        """The path of the log of actions performed on the nodes, such as kills and restarts."""
        return self.path / "acts.jsonl"

    @property
    def links(self) -> Path:
        """The path of the file that records the injected link delays. It exists only while a delay is active."""
        return self.path / "links.json"

    @property
    def gossip_key(self) -> Path:
        """The path of the base64 key with which the nodes encrypt gossip. It exists only if gossip is encrypted."""
        return self.path / "gossip.key"

    @property
    def gitignore(self) -> Path:
        """The file that keeps the directory out of a Git repository around it."""
        return self.path / ".gitignore"

    @property
    def secrets(self) -> Path:
        """The folder of certificates, their keys and the root token."""
        return self.path / "cluster.secrets"

    @property
    def service_logs(self) -> Path:
        """The folder with a log for each service of a set-up file."""
        return self.path / "cluster.services"

    @property
    def logged_names(self) -> list[str]:
        """The names of all nodes that have ever run here, followed by those of the services."""
        nodes = sorted((home.name for home in self.path.glob("nodes/*")), key=by_number)
        return [*nodes, *self.logged_services]

    @property
    def logged_services(self) -> list[str]:
        return sorted(log.stem for log in self.service_logs.glob("*.log"))

    @property
    def pending_import(self) -> Path:
        """The file that exists from the creation of a cluster until its set-up file's data are imported."""
        return self.path / "import.pending"

    @property
    def authority(self) -> Path:
        """The CA certificate that signed the nodes' certificates. A cluster without TLS has no such file."""
        return self.secrets / "ca.pem"

    @property
    def root_token(self) -> Path:
        """The token that may do everything. A cluster without tokens has no such file."""
        return self.secrets / "root.token"

    @property
    def secret(self) -> Path:
        """The path of the shared secret with which the nodes authenticate each other. Only ``--production``
        creates it.
        """
        return self.secrets / "secret"

    def flood(self, name: str) -> Path:
        """The path of the file to which a running flood (background load of costly requests) appends its progress."""
        return self.path / f"flood-{name}.jsonl"

    def remove_floods(self) -> None:
        """Delete the progress files of all floods (background load generators). Each flood exits when its
        file is gone.
        """
        for path in self.path.glob(self.flood("*").name):
            path.unlink(missing_ok=True)

    def certificate(self, name: str) -> Path:
        """The node's certificate, where ``dkv certs`` puts it."""
        return self.secrets / f"{name}.pem"

    def key(self, name: str) -> Path:
        """The private key of the node's certificate."""
        return self.secrets / f"{name}-key.pem"

    def data(self, name: str) -> Path:
        """The node's ``--data-dir``."""
        return self.path / "nodes" / name / "data"

    def is_empty(self, name: str) -> bool:
        """Whether the node has no data: it never ran, or its disk was wiped."""
        return not (self.data(name).is_dir() and any(self.data(name).iterdir()))

    def log(self, name: str) -> Path:
        """The log of a node, which is its standard error, or of a service, which is all its output."""
        if not re.fullmatch(NODE_NAME, name):
            return self.service_logs / f"{name}.log"
        return self.path / "nodes" / name / "stderr.log"

    def clock_jump(self, name: str) -> Path:
        """The path of the file that holds the seconds by which the node's monotonic clock jumped since the last
        ``heal``.

        The file exists only if the clock has jumped.
        """
        return self.path / "nodes" / name / "clock-jump"

    def node_faults(self, name: str) -> Path:
        """The path of the file that records the disk and clock faults last injected into the node's process, if any."""
        return self.path / "nodes" / name / "faults.json"

    def out(self, name: str) -> Path:
        """The node's standard output, which has its events such as ``ready``."""
        return self.path / "nodes" / name / "stdout.log"

    def was_ready(self, name: str, start: int = 0) -> bool:
        """Whether the node has reported that it is ready, which it does once it has joined the cluster.

        Only its standard output from the byte ``start`` on counts.
        """
        try:
            return bool(READY.search(self.out(name).read_bytes()[start:].decode(errors="replace")))
        except FileNotFoundError:
            return False

    @property
    def is_used(self) -> bool:
        """Whether the directory holds a cluster, made by any version of the testbed."""
        return any((self.path / name).exists() for name in ("cluster.json", "nodes"))

    def load(self) -> Roster | None:
        """Return the roster (the list of nodes and their options), or None if the directory has no cluster."""
        try:
            return rosters.decode((self.path / "cluster.json").read_bytes())
        except FileNotFoundError:
            return None

    def save(self, roster: Roster) -> None:
        """Write the roster atomically, so that a reader sees either the old one or the new one."""
        self.path.mkdir(parents=True, exist_ok=True)
        draft = self.path / "cluster.json.new"
        draft.write_text(rosters.encode(roster))
        os.replace(draft, self.path / "cluster.json")

    def forget_failed_start(self) -> None:
        """Delete the roster of a new cluster whose start has ended before any node ran. Logs and data stay.

        A roster without any node's log stays, because a concurrent ``up`` may be about to start that cluster.
        """
        roster = self.load()
        if roster is None or roster.founded or self.supervisor_pid() is not None:
            return
        was_tried = any(self.log(name).exists() for name in roster.names)
        if was_tried and not any(self._has_run(name, roster.system) for name in roster.names):
            (self.path / "cluster.json").unlink(missing_ok=True)

    def _has_run(self, name: str, system: str) -> bool:
        """Whether the node has ever run. Only dkv's nodes report that; for other systems, stored data count."""
        return self.was_ready(name) if system == DKV else not self.is_empty(name)

    @contextmanager
    def ignored_by_git_if_new(self) -> Iterator[None]:
        """Give the directory a .gitignore if the ``with`` block creates it, or deletes and recreates it.

        An existing directory gets none, because it may hold files that the user wants to commit.
        """
        is_ours = not self.path.exists() or self._has_our_gitignore()
        try:
            yield
        finally:
            if is_ours and self.path.is_dir() and not self.gitignore.exists():
                self.gitignore.write_bytes(GITIGNORE)

    def _has_our_gitignore(self) -> bool:
        try:
            return self.gitignore.read_bytes() == GITIGNORE
        except OSError:
            return False

    def mask_commands(self) -> None:
        """Mask the secrets in the node commands that ``cluster.json`` stores.

        Call this only when the cluster will not be started again, and its directory is kept as the record of a run.
        """
        with suppress(OSError, HarnessError):
            if roster := self.load():
                nodes = [replace(node, commands=tuple(map(_masked, node.commands))) for node in roster.nodes]
                if (public := replace(roster, command=_masked(roster.command), nodes=tuple(nodes))) != roster:
                    self.save(public)

    def make_gossip_key(self) -> None:
        """Write a new gossip key that only the file's owner can read."""
        self.path.mkdir(parents=True, exist_ok=True)
        descriptor = os.open(self.gossip_key, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
        with os.fdopen(descriptor, "wb") as file:
            file.write(base64.b64encode(secrets.token_bytes(GOSSIP_KEY_BYTES)) + b"\n")

    def take_lock(self) -> int | None:
        """Take the supervisor's lock. Return a descriptor to keep open, or None if another supervisor has it."""
        descriptor = os.open(self.path / "lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        for _ in range(LOCK_ATTEMPTS):
            try:
                fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                time.sleep(LOCK_PAUSE_S)
                continue
            os.ftruncate(descriptor, 0)
            os.write(descriptor, str(os.getpid()).encode())
            return descriptor
        os.close(descriptor)
        return None

    def has_lock(self, descriptor: int) -> bool:
        """Whether the file that ``take_lock`` opened is still this directory's: not deleted, moved or replaced."""
        try:
            return os.path.samestat(os.fstat(descriptor), os.stat(self.path / "lock"))
        except OSError as error:  # A transient disk error does not mean that the file is gone.
            return not isinstance(error, FileNotFoundError | NotADirectoryError)

    def supervisor_pid(self) -> int | None:
        """Return the process id of the running supervisor, or None if there is none."""
        try:
            descriptor = os.open(self.path / "lock", os.O_RDONLY | os.O_CLOEXEC)
        except FileNotFoundError:
            return None
        try:
            fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            return int(os.read(descriptor, 20) or b"0")
        finally:
            os.close(descriptor)
        return None

    def log_tail(self, name: str, count: int, start: int = 0, end: int | None = None) -> list[str]:
        """Return the last ``count`` lines of the node's log between the bytes ``start`` and ``end``."""
        try:
            with self.log(name).open("rb") as file:
                end = file.seek(0, os.SEEK_END) if end is None else end
                start = file.seek(max(start, end - count * LOG_LINE_BYTES_MAX))
                return file.read(max(0, end - start)).decode(errors="replace").splitlines()[-count:]
        except FileNotFoundError:
            return []

    def public_tail(self, name: str, count: int, start: int = 0, end: int | None = None) -> list[str]:
        """Like ``log_tail``, without secrets. A service may also log settings that only their names mark as secret."""
        mask = masked if re.fullmatch(NODE_NAME, name) else masked_message
        return [*map(mask, self.log_tail(name, count, start, end))]

    def why_silent(self, name: str) -> list[str]:
        """Return a list with a message that the node could not write its log because the disk is full.

        The list is empty if the disk is not full. It is shown in place of an empty log.
        """
        place = self.log(name).parent
        if not place.is_dir() or shutil.disk_usage(place).free >= LOG_LINE_BYTES_MAX:
            return []
        return [f"(it could not log why: no space is left on the disk of {place})"]

    def remove(self) -> None:
        """Delete the files that the harness made, and no others. Then delete the directory if it is empty."""
        if self.supervisor_pid() is not None:
            raise Refused(f"a cluster is running in {self.path}: `dkv-harness down` stops it")
        for folder in (self.path / "nodes", self.secrets, self.service_logs):
            if folder.exists():
                shutil.rmtree(folder)
        self.remove_floods()
        self.links.unlink(missing_ok=True)
        self.acts.unlink(missing_ok=True)
        self.pending_import.unlink(missing_ok=True)
        for name in ("cluster.json", "cluster.json.new", "control.sock", "supervisor.log", "gossip.key", "lock"):
            (self.path / name).unlink(missing_ok=True)
        if self._has_our_gitignore():
            self.gitignore.unlink()
        if self.path.is_dir() and not any(self.path.iterdir()):
            self.path.rmdir()


def find(given: str | None) -> RunDir:
    """Return the run directory: ``--dir``, else ``DKV_RUN_DIR``, else ``.dkv`` in the current directory.

    An empty ``--dir`` raises UsageError. It usually comes from an unset shell variable, and falling back to the default
    could hit another cluster.
    """
    if given == "":
        raise UsageError("--dir is empty: expected a folder")
    found = RunDir(Path(given or os.environ.get(ENVIRONMENT) or DEFAULT))
    if not (there := next(place for place in (found.path, *found.path.parents) if place.exists())).is_dir():
        raise Refused(f"{there} is not a folder: choose another --dir")
    return found


def _masked(command: tuple[str, ...]) -> tuple[str, ...]:
    hide_arguments(command)
    return tuple(map(masked, command))

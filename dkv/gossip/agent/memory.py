"""Reads and writes gossip's files: ``serf.snapshot`` (known members and Lamport times) and ``keyring.json``.

A dedicated thread appends lines to the snapshot without fsync. Written lines survive if the process is killed, but a
power failure may lose some. The members in the lost lines are then learned again from peers, or from Raft
(``dkv.cluster.gossip_repair``). Three kinds of write are fsynced: a compacted snapshot, the keyring, and the line that
records that this member has left the cluster.

Invariant: a failed write may lose the contents of these files, but it never stops the member. The member refuses to
start only if a file cannot be read or the keyring is invalid.
"""

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

from dkv.errors import StartupError
from dkv.gossip.serf.events import MemberEvent
from dkv.gossip.serf.snapshot_file import Clocks, SnapshotFile
from dkv.gossip.wire.encryption import Keyring, KeyringError, keyring_as_json, keyring_from_json
from dkv.runtime.files import Files, Writable, replace_file

SNAPSHOT: Final = "serf.snapshot"
KEYRING: Final = "keyring.json"

FLUSH_S: Final = 0.5
"""The minimum time between two writes (Serf's flushInterval). Changes within it are written together."""

RETRY_S: Final = 30.0
"""The pause after a failed write. The whole snapshot is then rewritten."""

READ_BYTES_MAX: Final = 16 * 1024 * 1024
"""The maximum number of bytes read from the snapshot file or the keyring file. The rest is ignored.

For comparison, a compacted snapshot of 16,384 members takes 2 MB.
"""


class Memory:
    """Reads gossip's files at the start, and keeps them up to date.

    ``get_clocks`` returns the last Lamport times seen. ``complain`` receives an error message when a write fails.
    """

    def __init__(
        self, directory: Path, files: Files, get_clocks: Callable[[], Clocks], complain: Callable[[str], None]
    ) -> None:
        self._directory = directory
        self._files = files
        self._get_clocks = get_clocks
        self._log_error = complain
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="gossip-files")
        self._news = asyncio.Event()
        self._snapshot = SnapshotFile()
        self._lines: list[str] = []
        self._keyring: Keyring | None = None
        self._has_left = self._recalled = self._closed = False
        self._file: Writable | None = None
        self._size_bytes = 0

    # --- reading at the start -----------------------------------------------------------------------------------------

    async def recall(self) -> tuple[SnapshotFile, Keyring | None]:
        """Read the snapshot and the keyring (None if there is no such file). Raises ``StartupError``."""
        text = await self._in_thread(lambda: self._read(SNAPSHOT))
        self._snapshot = SnapshotFile.replay(text or "")
        keys = await self._in_thread(lambda: self._read(KEYRING))
        try:
            keyring = None if keys is None else keyring_from_json(keys)
        except KeyringError as error:
            advice = "No data are harmed: delete it, and give the cluster's present keys in --gossip-key"
            raise StartupError(f"{self._directory / KEYRING}: {error}. {advice}") from None
        self._recalled = True
        return self._snapshot, keyring

    def _read(self, name: str) -> str | None:
        path = self._directory / name
        try:
            file = self._files.open(path)
        except FileNotFoundError:
            return None
        except OSError as error:
            raise StartupError(f"cannot read {path}: {error.strerror}") from error
        try:
            return file.read_at(0, READ_BYTES_MAX).decode(errors="replace")
        except OSError as error:
            raise StartupError(f"cannot read {path}: {error.strerror}") from error
        finally:
            file.close()

    # --- recording changes --------------------------------------------------------------------------------------------

    def note(self, event: MemberEvent) -> None:
        """Record a change of a member in the snapshot file.

        Nothing is recorded after this node has left the cluster. Otherwise it would rejoin the recorded members after a
        restart.
        """
        if not self._has_left:
            self._lines.append(self._snapshot.member(event))
            self._news.set()

    def note_time(self) -> None:
        """Schedule a write of the Lamport clocks, which may have advanced."""
        self._news.set()

    def note_leave(self) -> None:
        """Record that this member leaves on purpose."""
        if not self._has_left:
            self._has_left = True
            self._lines.append(self._snapshot.leave())
            self._news.set()

    def note_keyring(self, keyring: Keyring) -> None:
        """Schedule a write of the changed keyring."""
        self._keyring = keyring
        self._news.set()

    # --- writing ------------------------------------------------------------------------------------------------------

    async def keep(self) -> None:
        """Write the recorded changes to disk in a loop, until the task is cancelled."""
        while True:
            await self._news.wait()
            await asyncio.sleep(FLUSH_S if await self.flush() else RETRY_S)

    async def flush(self) -> bool:
        """Write the recorded changes, and return False if the disk failed."""
        self._news.clear()
        keyring, self._keyring = self._keyring, None
        if not self._has_left:
            self._lines.append(self._snapshot.clock(self._get_clocks()))
        data = "".join(self._lines).encode(errors="replace")
        self._lines.clear()
        anew = self._file is None or self._snapshot.is_due_for_compaction(self._size_bytes + len(data))
        if anew:
            data = (self._snapshot.compacted() + ("leave\n" if self._has_left else "")).encode(errors="replace")
        try:
            await self._in_thread(lambda: self._write(keyring, data, anew=anew))
        except OSError as error:
            self._keyring = self._keyring or keyring
            await self._in_thread(self._close_snapshot)
            self._news.set()
            self._log_error(f"cannot write to {self._directory}: {error.strerror}; a restart may need --join")
            return False
        return True

    async def close(self) -> None:
        """Flush and close the files, if they were read at the start. Calling this again does nothing."""
        if not self._closed:
            self._closed = True
            if self._recalled:
                await self.flush()
                await self._in_thread(self._close_snapshot)
            self._thread.shutdown(wait=False)

    def _write(self, keyring: Keyring | None, data: bytes, *, anew: bool) -> None:
        if keyring is not None:
            replace_file(self._files, self._directory / KEYRING, keyring_as_json(keyring).encode())
        if anew:
            self._close_snapshot()
            self._file, self._size_bytes = self._begin_anew(data), len(data)
        elif data:
            assert self._file is not None, "an append to a file that is not open"
            self._file.write(data)
            self._size_bytes += len(data)
            if self._has_left:
                self._file.sync()

    def _begin_anew(self, data: bytes) -> Writable:
        """Replace the snapshot atomically and durably, and return the file, open for appending."""
        path = self._directory / SNAPSHOT
        draft = self._directory / f"{SNAPSHOT}.compact"
        file = self._files.create(draft)
        try:
            file.write(data)
            file.sync()
            self._files.rename(draft, path)
            self._files.fsync_directory(self._directory)
        except OSError:
            file.close()
            raise
        return file

    def _close_snapshot(self) -> None:
        file, self._file = self._file, None
        if file is not None:
            file.close()

    async def _in_thread[T](self, call: Callable[[], T]) -> T:
        # Shielded, so that a file operation is completed even if the calling task is cancelled.
        return await asyncio.shield(asyncio.get_running_loop().run_in_executor(self._thread, call))

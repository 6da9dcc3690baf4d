"""The adapter for one PostgreSQL server with one table. It is the example for transactions and for a client library.

The setting ``isolation`` sets the level of its transactions, and thereby the guarantee that is checked.
"""

import os
import re
import shlex
import shutil
import subprocess
from collections.abc import Mapping, Sequence
from contextlib import closing
from functools import cached_property
from pathlib import Path
from typing import Any, ClassVar

import asyncpg

from dkv_harness.errors import Refused, UsageError
from dkv_harness.interfaces import Mismatch, Unknown, Version
from dkv_harness.systems.adapter import Adapter, Conflict, Connection, Node, Transaction

PROMISES = {"serializable": "serializable", "repeatable-read": "snapshot-isolation", "read-committed": "read-committed"}
"""Maps each of PostgreSQL's isolation levels to the checker's name for the guarantee that its manual promises."""
USER = "harness"
"""The database user. It has no password, so it must not be a superuser, who could run programs on the machine."""
NAMESPACES = ("unshare", "--map-user=65534", "--map-group=65534", "--ipc", "--pid", "--fork", "--kill-child")
"""The command prefix that runs PostgreSQL in its own user, IPC and PID namespaces.

PostgreSQL refuses to run as root, and with ``--network kernel`` the testbed is root in its namespace. With this prefix
PostgreSQL runs as user 65534, and neither its processes nor its shared memory outlive a kill.
"""
DEFAULTS = {"unix_socket_directories": "", "dynamic_shared_memory_type": "sysv", "max_connections": 300}
INSERT = "INSERT INTO kv VALUES ($1, $2) ON CONFLICT (key) DO"
FAILURES = (asyncpg.PostgresError, asyncpg.InterfaceError, asyncpg.InternalClientError)


class PostgresqlConnection(Connection):
    """A connection to PostgreSQL through asyncpg.

    Outside a transaction, each statement is committed on its own. With a single server, that is linearizable.
    """

    def __init__(self, driver: asyncpg.Connection, level: str) -> None:
        self._driver = driver
        self._level = level

    @property
    def is_open(self) -> bool:
        return not self._driver.is_closed()

    async def read(self, key: str) -> Version:
        return Version(await self.query("SELECT value FROM kv WHERE key = $1", key))

    async def write(self, key: str, value: str) -> Version:
        await self.query(f"{INSERT} UPDATE SET value = $2", key, value)
        return Version(value)

    async def cas(self, key: str, expected: Version, value: str) -> Version:
        if expected.value is None:
            done = await self.query(f"{INSERT} NOTHING RETURNING true", key, value)
        else:
            update = "UPDATE kv SET value = $2 WHERE key = $1 AND value = $3 RETURNING true"
            done = await self.query(update, key, value, expected.value)
        if not done:
            raise Mismatch
        return Version(value)

    async def delete(self, key: str) -> bool:
        return bool(await self.query("DELETE FROM kv WHERE key = $1 RETURNING true", key))

    async def begin(self) -> Transaction:
        await self.query(f"BEGIN ISOLATION LEVEL {self._level.replace('-', ' ')}")
        return PostgresqlTransaction(self)

    async def query(self, statement: str, *arguments: str) -> Any:
        """Run a statement, and return the first column of the first row, or None."""
        try:
            return await self._driver.fetchval(statement, *arguments)
        except (asyncpg.SerializationError, asyncpg.DeadlockDetectedError) as error:
            if self._driver.is_in_transaction():
                await self.query("ROLLBACK")
            raise Conflict(type(error).__name__) from error
        except FAILURES as error:
            raise Unknown(type(error).__name__) from error

    def close(self) -> None:
        self._driver.terminate()


class PostgresqlTransaction(Transaction):
    """A transaction that runs the connection's statements between BEGIN and COMMIT."""

    def __init__(self, connection: PostgresqlConnection) -> None:
        self._connection = connection

    async def read(self, key: str) -> str | None:
        return (await self._connection.read(key)).value

    async def write(self, key: str, value: str) -> None:
        await self._connection.write(key, value)

    async def append(self, key: str, text: str) -> None:
        await self._connection.query(f"{INSERT} UPDATE SET value = kv.value || $2", key, text)

    async def commit(self) -> None:
        await self._connection.query("COMMIT")


class Postgresql(Adapter):
    """The adapter for PostgreSQL. All settings except ``isolation`` are the server's parameters."""

    program = (str(max(Path("/usr/lib/postgresql").glob("[1-9][0-9]/bin/postgres"), default="postgres")),)
    install_hint = "Debian and conda-forge have it in postgresql"
    operations = ("read", "write", "cas", "delete", "transaction")
    nodes_max = 1
    clocks = ("wall", "monotonic")
    # A deadlock would otherwise last for a second, which is longer than most clients wait.
    fault_settings: ClassVar[Mapping[str, int | str]] = {"isolation": "serializable", "deadlock_timeout": 20}
    stop_exit_codes = (1,)  # It exits with 1 if it is stopped during recovery.
    durability = "fsync on its one disk before the answer (its default)"

    def command(self, node: Node, nodes: Sequence[Node]) -> list[str]:
        data = str(node.file("data"))
        initdb = str(Path(self.program[0]).resolve().with_name("initdb"))
        settings = DEFAULTS | {name: value for name, value in self.settings.items() if name != "isolation"}
        settings |= {"listen_addresses": node.host, "port": node.port, "hba_file": str(node.file("pg_hba.conf"))}
        server = [*self.program, "-D", data, *(f"--{name}={value}" for name, value in settings.items())]
        first_start = (
            f"{shlex.join([initdb, '--no-locale', '--encoding=UTF8', '--auth=reject', data])} && "
            f"echo 'CREATE USER {USER}; CREATE SCHEMA AUTHORIZATION {USER}' | "
            + shlex.join([*self.program, "--single", "-D", data, "postgres"])
        )
        script = f"[ -e {shlex.quote(data)} ] || {{ {first_start}; }} && exec {shlex.join(server)}"
        return [*self._namespaces, "sh", "-c", script]

    def files(self, node: Node, nodes: Sequence[Node]) -> dict[str, str]:
        return {"pg_hba.conf": f"host postgres {USER} all trust\n"}

    async def setup(self, nodes: Sequence[Node]) -> None:
        with closing(await self.connect(nodes[0], nodes)) as connection:
            await connection.query("CREATE TABLE IF NOT EXISTS kv (key text PRIMARY KEY, value text NOT NULL)")

    async def connect(self, node: Node, nodes: Sequence[Node]) -> PostgresqlConnection:
        try:
            driver = await asyncpg.connect(host=node.host, port=node.port, user=USER, database="postgres", ssl=False)
        except FAILURES as error:
            raise Unknown(str(error)) from error
        return PostgresqlConnection(driver, self._level)

    def isolation(self) -> str:
        return PROMISES[self._level]

    def crash(self, line: str) -> str | None:
        return line.strip() if re.search(r"PANIC:|TRAP:|terminated by signal (6|7|11)\b", line) else None

    def version(self) -> str:
        found = re.search(r"PostgreSQL\) (\S+)", self.output_of("--version"))
        return f"PostgreSQL {found[1]}" if found else "PostgreSQL"

    def require(self) -> None:
        super().require()
        if self._level not in PROMISES:
            raise UsageError(f"the setting isolation must be one of {', '.join(PROMISES)}, not {self._level}")
        if os.geteuid() == 0 and not self._namespaces:
            raise Refused(
                "PostgreSQL does not run as root, and no user namespace can be made here (util-linux 2.35 or later): "
                "run the testbed as another user, with `--network hook`"
            )

    @property
    def _level(self) -> str:
        return str(self.settings.get("isolation", "serializable"))

    @cached_property
    def _namespaces(self) -> tuple[str, ...]:
        """The command prefix NAMESPACES, or () if the machine does not allow it."""
        works = shutil.which("unshare") and subprocess.run([*NAMESPACES, "true"], capture_output=True).returncode == 0
        return NAMESPACES if works else ()

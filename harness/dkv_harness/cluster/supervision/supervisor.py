"""The supervisor is the parent of all nodes and services of one run directory. It starts, signals and reaps them.

It knows nothing of HTTP or Raft. The subcommands send it requests over the run directory's unix socket (see
``control``), and each request names a *verb* such as ``start``. The nodes die with the supervisor, and in the
foreground the supervisor dies with the command that started it, so that nothing outlives a ``kill -9`` of either. It is
a separate process, with few imports, because the nodes need one parent while commands come and go.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import shutil
import signal
import sys
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from dkv_harness.cluster.configuration import ports, roster
from dkv_harness.cluster.configuration.node_flags import Home, command_line
from dkv_harness.cluster.configuration.roster import Roster
from dkv_harness.cluster.configuration.rundir import RunDir, find
from dkv_harness.cluster.configuration.service import PORT_VARIABLE, Service
from dkv_harness.cluster.processes.node_process import Child
from dkv_harness.cluster.processes.service_process import ServiceProcess
from dkv_harness.cluster.supervision.control import LINE_BYTES_MAX
from dkv_harness.cluster.supervision.cpu_limits import LIMITER, CpuLimits
from dkv_harness.errors import HarnessError, Refused, describe_exit, explained
from dkv_harness.runtime import linux

if TYPE_CHECKING:
    from dkv_harness.cluster.supervision.application_proxy import ApplicationProxy

GRACE_S = 10.0
"""The time from SIGTERM to SIGKILL. A node finishes its requests within 5 s, and hands its leadership over."""
SERVICES_SHARE = 0.4
"""When the whole cluster stops, the services get this share of the nodes' grace period, before that begins."""
FOUNDER_POLL_S = 0.05
FOUNDER_LEAD_S = 0.7
"""The maximum head start that the first node of a new cluster gets before the other nodes are started.

The other nodes cannot join until the first is ready, and a node needs 0.7 s of CPU time to start. With five nodes on
two cores, the first write succeeds after about 2 s with this value, and after 2.4 s with a head start of 0.5 s. The
last node becomes a voter after 4.7 s, and the head start does not delay that.
"""
JOINING_MAX = 8
JOINING_S = 5.0
"""The longest time that a node of a new dkv cluster waits for its turn to start.

At most ``JOINING_MAX`` nodes start at the same time. More would take CPU time from the leader, which has to admit them
to the cluster.
"""
KILL_WAIT_S = 10.0
"""Longest wait for the kernel to end a process that was sent SIGKILL."""
POLL_S = 0.2
"""The interval at which the supervisor checks that its run directory still exists.

If the directory is deleted, the supervisor must free its ports before the next ``up`` needs them. This interval is
shorter than the time that ``up`` takes to start.
"""

Request = dict[str, Any]
Verb = Callable[[Request], Awaitable[Request]]


class Supervisor:
    """Owns the child processes and the roster.

    ``origin`` is the nodes' working directory, and ``lock`` the descriptor of the run directory's lock. ``parent`` is a
    process that the supervisor must not outlive. ``allowed_hosts`` is passed on to the nodes.
    """

    def __init__(
        self, run_dir: RunDir, cluster: Roster, origin: str, lock: int, parent: int | None, allowed_hosts: str
    ) -> None:
        self._run_dir = run_dir
        self._roster = cluster
        self._origin = origin
        self._lock = lock
        self._parent = parent
        # The allowed hosts are passed in a variable, because older builds of dkv would reject the flag.
        self._environment = {"DKV_ALLOWED_HOSTS": allowed_hosts} if allowed_hosts else {}
        self._children = {name: self._child(name) for name in cluster.names}
        """The processes of the nodes and of the services, by name."""
        self._services: dict[str, Service] = {}
        self._credentials: dict[str, str] = {}
        """The environment variables with the credentials that the services get."""
        self._held: dict[str, ports.Held] = {}
        """The port reservations of the nodes that were added after the cluster started, by node name.

        The initial nodes are not listed. Their ports are reserved by file descriptors that the supervisor inherits and
        keeps open.
        """
        self._cpu_limits = CpuLimits(run_dir, cluster.cpu or 0)
        self._proxy: ApplicationProxy | None = None
        self._done = asyncio.Event()
        self._is_going_down = False
        self._verbs: dict[str, Verb] = {
            "state": self._state,
            "start": self._start,
            "signal": self._signal,
            "throttle": self._throttle,
            "limit": self._limit,
            "stop": self._stop,
            "add": self._add,
            "drop": self._drop,
            "founded": self._founded,
            "install": self._install,
            "applications": self._applications,
            "define": self._define,
            "down": self._down,
        }

    async def run(self) -> None:
        """Start every node, then serve requests until ``down``, SIGTERM, or the loss of the run directory or parent."""
        loop = asyncio.get_running_loop()
        loop.add_signal_handler(signal.SIGTERM, self._done.set)
        # Children are reaped on SIGCHLD, because that works on every operating system.
        loop.add_signal_handler(signal.SIGCHLD, self._reap)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGCHLD])  # Our parent may have blocked it.
        # A killed supervisor may have left its socket. We hold the lock, so the socket is not in use.
        self._run_dir.control.unlink(missing_ok=True)
        self._run_dir.links.unlink(missing_ok=True)  # Faults end with the cluster.
        server = await asyncio.start_unix_server(self._serve, self._run_dir.control.name, limit=LINE_BYTES_MAX)
        polling = asyncio.create_task(self._end_when_abandoned())
        try:
            await self._start_all()
            await self._done.wait()
        finally:
            await self._down({"grace_s": GRACE_S})
            polling.cancel()
            if self._proxy is not None:
                self._proxy.end()
            if self._run_dir.has_lock(self._lock):  # Otherwise the path may belong to a new cluster by now.
                self._run_dir.control.unlink(missing_ok=True)
            server.close()
            # asyncio closes its wake-up socket before it removes signal handlers, and a signal in between would put a
            # traceback into the log. That is likely, because the testbed sends SIGTERM right after `down`.
            loop.remove_signal_handler(signal.SIGCHLD)
            loop.remove_signal_handler(signal.SIGTERM)
            signal.signal(signal.SIGTERM, signal.SIG_IGN)

    async def _end_when_abandoned(self) -> None:
        """Kill the nodes and stop the supervisor once its run directory or its parent process is gone.

        Without the directory, no command can reach the cluster. The nodes get SIGKILL because a clean shutdown writes
        files, and a new cluster may already use the same paths. The parent is polled because some operating systems
        have no parent-death signal.
        """
        while self._run_dir.has_lock(self._lock) and self._parent in (None, os.getppid()):  # noqa: ASYNC110
            await asyncio.sleep(POLL_S)
        self._is_going_down = True
        await self._signal({"names": list(self._children), "signal": signal.SIGKILL})
        self._done.set()

    def _reap(self) -> None:
        """Check all children, because one SIGCHLD may stand for several."""
        for child in tuple(self._children.values()):
            child.reap()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        verb = ""
        try:
            request = json.loads(await reader.readline())
            verb = request["verb"]
            writer.write(json.dumps(await self._answer(verb, request)).encode() + b"\n")
            await writer.drain()
        except (ValueError, KeyError, TypeError, OSError) as error:
            _log("a request was cut off or malformed", verb=verb, error=str(error))
        finally:
            writer.close()
            if verb == "down":  # End only now, after the caller has been sent its reply.
                self._done.set()

    async def _answer(self, verb: str, request: Request) -> Request:
        if verb not in self._verbs:
            return {"ok": False, "error": f"the supervisor does not support the request {verb!r}"}
        try:
            return {"ok": True, **await self._verbs[verb](request)}
        except HarnessError as error:
            return {"ok": False, "error": str(error)}
        except OSError as error:
            return {"ok": False, "error": explained(error, self._run_dir.path)}

    async def _state(self, _: Request) -> Request:
        return {
            "pid": os.getpid(),
            "founded": self._roster.founded,
            "conditions": self._roster.conditions,
            "cpu_limiter": LIMITER,
            "nodes": [self._facts(name) for name in self._roster.names],
            "services": [self._service_facts(service) for service in self._services.values()],
            "proxy_pid": self._proxy.pid if self._proxy else None,
            "application_faults": self._proxy.faults if self._proxy else [],
        }

    async def _applications(self, request: Request) -> Request:
        """Forward ``request["change"]`` to the proxy between applications and nodes, and return the proxy's reply.

        The proxy process is started when the first application needs it.
        """
        is_running = self._proxy is not None and self._proxy.is_running
        if not is_running and request["change"]["application"] and not self._is_going_down:
            self._start_proxy()
        return await self._proxy.change(request["change"]) if self._proxy else {}

    async def _define(self, request: Request) -> Request:
        """Take in the services of a set-up file. ``start`` starts them."""
        self._credentials = request["credentials"]
        for service in (Service(**fields) for fields in request["services"]):
            name = service.name
            if name in self._children:
                raise Refused(f"this cluster has a service called {name} already")
            self._services[name] = service
            log = self._run_dir.log(name)
            self._children[name] = ServiceProcess(name, service.command, log, service.folder, ports.HOST)
        return {}

    def _start_proxy(self) -> None:
        from dkv_harness.cluster.supervision.application_proxy import ApplicationProxy  # Most clusters need none.

        former = self._proxy
        self._proxy = ApplicationProxy(self._run_dir, former.faults if former else ())
        self._tell_proxy()
        if former is not None:
            _log("the applications' proxy had ended, and their addresses with it")
            former.end()

    def _tell_proxy(self) -> None:
        """Tell the applications' proxy, if there is one, which nodes are members and which run."""
        if self._proxy is not None:
            self._proxy.follow_nodes(self._roster, [name for name, child in self._children.items() if child.running])

    def _on_ended(self, child: Child) -> None:
        _log_ended(child)
        self._tell_proxy()

    async def _start_all(self) -> None:
        first, *others = self._roster.names
        await self._start({"names": [first]})
        is_new = not self._roster.founded
        if others and is_new:
            await self._wait_for_founder(first)
        for count, name in enumerate(others):
            if is_new and self._roster.system == "dkv":
                await self._wait_few_joining(others[:count])
            if not self._done.is_set() and name in self._children:
                await self._start({"names": [name]})

    async def _wait_for_founder(self, name: str) -> None:
        for _ in range(round(FOUNDER_LEAD_S / FOUNDER_POLL_S)):
            if self._done.is_set() or self._run_dir.was_ready(name):
                return
            await asyncio.sleep(FOUNDER_POLL_S)

    async def _wait_few_joining(self, started: list[str]) -> None:
        for _ in range(round(JOINING_S / POLL_S)):
            if self._done.is_set() or sum(not self._run_dir.was_ready(name) for name in started) < JOINING_MAX:
                return
            await asyncio.sleep(POLL_S)

    async def _start(self, request: Request) -> Request:
        """Start the nodes and services in ``request["names"]``.

        A running node is skipped. If a node is still shutting down, wait for it to exit and then start it again.
        """
        for child in sorted(map(self._known, request["names"]), key=lambda child: child.is_ending):
            if child.is_ending:
                await child.ended.wait()
            if isinstance(child, ServiceProcess):
                await self._launch_service(child)
            elif not child.running and not self._is_going_down:
                self._launch(child)
        return {}

    async def _launch_service(self, child: ServiceProcess) -> None:
        """Start a service with the addresses of its own links, which are new if the proxy had ended."""
        links = await self._applications({"change": {"application": child.name, "begin": [], "end": []}})
        if child.running or self._is_going_down:
            return
        if links["refusal"]:
            raise Refused(links["refusal"])
        variables = {
            "PYTHONUNBUFFERED": "1",  # Its log would otherwise lack the last lines before a hang or a kill.
            "DKV_NODES": ",".join(links["addresses"].values()),
            **self._credentials,
            **self._services[child.name].env,
            PORT_VARIABLE: str(child.port),
        }
        child.launch(variables, _log_ended)
        _log("started", node=child.name, pid=child.pid)

    async def _signal(self, request: Request) -> Request:
        """Send ``signal`` to ``names``; for SIGKILL wait until they are gone, unless ``wait`` is false."""
        number = int(request["signal"])
        children = [self._known(name) for name in request["names"]]
        for child in children:
            if number not in _HARMLESS:
                child.asked = "kill"
            if child.name in self._services and number in _MAY_RELOAD:
                asyncio.get_running_loop().call_later(SURVIVED_S, _forget_signal, child, child.pid)
            child.is_ending |= child.running and number == signal.SIGKILL
            child.throttle(1)  # The throttle's SIGCONT would undo a pause.
            child.signal(number)
            if number == signal.SIGSTOP:
                self._cpu_limits.forgive(child)
        if number == signal.SIGKILL and request.get("wait", True):
            waits = (asyncio.wait_for(child.ended.wait(), KILL_WAIT_S) for child in children)
            await asyncio.gather(*waits, return_exceptions=True)
        return {}

    async def _throttle(self, request: Request) -> Request:
        """Let the nodes in ``request["names"]`` run for only the fraction ``request["share"]`` of the time.

        A share of 1 ends the throttling.
        """
        for child in map(self._known, request["names"]):
            child.throttle(float(request["share"]))
        return {}

    async def _limit(self, request: Request) -> Request:
        """Limit every node to the fraction ``request["share"]`` of a CPU core until the cluster stops.

        A share of 0 removes the limit.
        """
        self._cpu_limits.change(float(request["share"]), [*map(self._known, self._roster.names)])
        return {}

    async def _stop(self, request: Request) -> Request:
        """Send SIGTERM to all of ``names`` at once. The reply lists those that had to be killed after ``grace_s``."""
        children = [child for child in map(self._known, request["names"]) if child.running]
        willing = await asyncio.gather(*(child.stop(float(request["grace_s"])) for child in children))
        return {"killed": [child.name for child, by_itself in zip(children, willing, strict=True) if not by_itself]}

    async def _add(self, request: Request) -> Request:
        """Start a new node under the next unused name, on free ports.

        The request may give ``host``, the address on which the node listens, and ``entry``, a command prefix under
        which it runs.
        """
        place = roster.Place(request.get("host", ports.HOST), tuple(request.get("entry", ())))
        held = ports.take([self._roster.next_number], self._roster.offset, ours=True)
        grown, node = roster.with_new_node(self._roster, held.offset, place)
        try:
            self._save(grown)
        except OSError as error:
            held.close()
            raise Refused(f"no node was added: {explained(error, self._run_dir.path)}") from error
        self._held[node.name] = held
        self._children[node.name] = self._child(node.name)
        self._launch(self._children[node.name])
        return {"name": node.name}

    async def _drop(self, request: Request) -> Request:
        """Forget a node that has ended; its files stay until ``clean``."""
        name = request["name"]
        if self._known(name).running:
            raise Refused(f"{name} is still running")
        self._save(roster.without_node(self._roster, name))
        del self._children[name]
        if name in self._held:
            self._held.pop(name).close()
        return {}

    async def _founded(self, _: Request) -> Request:
        self._save(replace(self._roster, founded=True))
        return {}

    async def _install(self, request: Request) -> Request:
        """Use ``command`` to start nodes from now on. Running nodes are left alone."""
        self._save(replace(self._roster, command=tuple(request["command"]), told=True))
        return {}

    async def _down(self, request: Request) -> Request:
        self._is_going_down = True
        await self._limit({"share": 0})  # The nodes must stop within their grace period.
        # A service may still need the nodes, as to release a lock. Its time is short, since the caller waits for both.
        of_services = await self._stop({"names": list(self._services), "grace_s": request["grace_s"] * SERVICES_SHARE})
        of_nodes = await self._stop({"names": self._roster.names, "grace_s": request["grace_s"]})
        return {"killed": of_services["killed"] + of_nodes["killed"]}

    def _known(self, name: str) -> Child:
        if name not in self._children:
            raise Refused(f"no node is called {name}: there are {', '.join(self._roster.names)}")
        return self._children[name]

    def _child(self, name: str) -> Child:
        environment = {**self._environment, **self._roster.layout.environment}
        return Child(name, self._run_dir.log(name), self._run_dir.out(name), self._origin, environment)

    def _launch(self, child: Child) -> None:
        run_dir = self._run_dir
        name = child.name
        if run_dir.is_empty(name):
            run_dir.out(name).unlink(missing_ok=True)  # A wiped node's earlier events no longer hold.
        home = Home(
            str(run_dir.data(name)),
            str(run_dir.gossip_key),
            certificate=str(run_dir.certificate(name)),
            key=str(run_dir.key(name)),
            authority=str(run_dir.authority),
            root_token=str(run_dir.root_token),
            secret=str(run_dir.secret),
        )
        node = self._roster.node(name)
        if node.commands:
            child.start_together([[*node.entry, *command] for command in node.commands], self._on_ended)
        else:
            command = command_line(self._roster, name, home, Path(self._origin))
            lock_file = run_dir.data(name) / "lock" if self._roster.told else None  # Our own command is no wrapper.
            child.start(command, self._on_ended, lock_file)
        self._cpu_limits.apply_when_ready(child)
        _log("started", node=child.name, pid=child.pid)
        self._tell_proxy()

    def _save(self, changed: Roster) -> None:
        self._run_dir.save(changed)
        self._roster = changed
        self._tell_proxy()

    def _facts(self, name: str) -> Request:
        node = self._roster.node(name)
        child = self._children[name]
        return {
            "name": name,
            "rest": node.rest,
            "raft": node.raft,
            "gossip": node.gossip,
            "gossip_rpc": node.gossip_rpc,
            "fault": node.fault,
            "zone": self._roster.layout.zone(name),
            "entry": list(node.entry),
            **self._process_facts(child),
        }

    def _service_facts(self, service: Service) -> Request:
        child = self._children[service.name]
        assert isinstance(child, ServiceProcess), f"{service.name} is a service, but has the process of a node"
        return {
            "name": service.name,
            "rest": f"{ports.HOST}:{child.port}",
            "ready": service.ready,
            "ready_timeout_s": service.ready_timeout_s,
            **self._process_facts(child),
        }

    def _process_facts(self, child: Child) -> Request:
        return {
            "running": child.running,
            "pid": child.pid,
            "exit_code": child.exit_code,
            "asked": child.asked,
            "cpu_share": self._least_run_share(child),
            "slow_cpu_share": child.cpu_share,
            "cpu_limit": self._cpu_limits.share_of(child),
            "throttled_s": child.held_s,
            "log_start": child.log_start,
        }

    def _least_run_share(self, child: Child) -> float:
        """Return a lower bound on the fraction of the time for which throttling and the CPU limit let the node run.

        Both work by sending SIGSTOP. So if the result is below 1, finding the process stopped does not prove that the
        user has paused it.
        """
        limit = self._cpu_limits.share_of(child)
        if limit is None or child.is_paused:
            return child.cpu_share
        return child.cpu_share * min(1, limit / (os.cpu_count() or 1))


_HARMLESS = (signal.SIGSTOP, signal.SIGCONT)
_MAY_RELOAD = (signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2, signal.SIGWINCH, signal.SIGTTIN, signal.SIGTTOU)
SURVIVED_S = 1.0
"""A service that still runs this long after one of ``_MAY_RELOAD`` has handled it, so a later exit is a crash."""


def _forget_signal(child: Child, pid: int | None) -> None:
    if child.running and child.pid == pid and child.asked == "kill" and not child.is_ending:
        child.asked = "start"


"""The signals that do not end a process. If a node exits after one of these, the exit is not recorded as a kill."""


def _log(event: str, **fields: object) -> None:
    with suppress(OSError):  # A full disk must not fail the request that is logged.
        print(json.dumps({"ts": round(time.time(), 3), "event": event, **fields}), file=sys.stderr, flush=True)


def _log_ended(child: Child) -> None:
    _log(
        "ended",
        node=child.name,
        how=describe_exit(child.exit_code),
        exit_code=child.exit_code,
        asked=child.asked,
        log_start=child.log_start,
        log_end=child.log_end,
        is_service=isinstance(child, ServiceProcess),
    )


def main() -> None:
    """Run the supervisor. It exits with 1 if the directory has a supervisor already."""
    parser = argparse.ArgumentParser(prog="dkv_harness.cluster.supervision.supervisor")
    parser.add_argument("--dir", required=True)
    parser.add_argument("--parent", type=int, help="exit when the process with this pid exits")
    parser.add_argument("--temporary", action="store_true", help="delete the directory if the parent ends first")
    parser.add_argument("--allowed-hosts", default="", help="the names that nodes accept in the Host header")
    arguments = parser.parse_args()
    dies_at_once = arguments.parent is not None and not arguments.temporary  # Otherwise it polls its parent.
    if dies_at_once and (die_with_parent := linux.parent_death_signal()):
        die_with_parent()
    run_dir = find(arguments.dir)
    cluster = run_dir.load()
    if cluster is None or (lock := run_dir.take_lock()) is None:
        sys.exit(f"{run_dir.path}: no cluster.json, or another supervisor is running")
    origin = os.getcwd()
    # The socket is bound by a relative path, because its address has room for only about 100 bytes.
    os.chdir(run_dir.path)
    try:
        asyncio.run(Supervisor(run_dir, cluster, origin, lock, arguments.parent, arguments.allowed_hosts).run())
    except OSError as error:  # For example, a node's folder cannot be written. `up` shows this message.
        sys.exit(f"{run_dir.path}: {explained(error)}")
    finally:
        if arguments.temporary and os.getppid() != arguments.parent and run_dir.has_lock(lock):
            shutil.rmtree(run_dir.path, ignore_errors=True)


if __name__ == "__main__":
    main()

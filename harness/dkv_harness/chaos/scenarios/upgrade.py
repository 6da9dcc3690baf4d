"""``upgrade`` is the script of a rolling upgrade: each node is restarted with the new version, followers first."""

from collections.abc import Iterable
from typing import NamedTuple

from dkv.client import DkvError, Set
from dkv_harness.chaos.scenarios.steps import Scenario
from dkv_harness.cluster.configuration.layout import ONE_GROUP, Layout
from dkv_harness.cluster.configuration.rundir import RunDir
from dkv_harness.cluster.configuration.spec import ClusterSpec, words_of
from dkv_harness.cluster.startup import NODE_COMMAND
from dkv_harness.errors import Undecided
from dkv_harness.history.events import Event, EventType
from dkv_harness.history.operations import MISMATCH, pair
from dkv_harness.history.records import declare_check
from dkv_harness.survey.status import NodeStatus
from dkv_harness.systems.supervised.dkv import DkvSystem

LEVEL = declare_check("feature level", "the level does not rise while an old node remains")
NO_ERROR = declare_check("no client saw an error", "the new version's Python client gets an answer to every operation")
CLIENT_S = 5.0
"""The clients' timeout. It equals the default of dkv's client, because a user with defaults must see no error."""
RAISED_S = 20.0
"""The timeout for the leader to raise the cluster's feature level after all nodes are upgraded.

It normally does so within a second of learning the nodes' new versions.
"""


class Release(NamedTuple):
    """A node's version and feature level.

    The feature level determines which kinds of log entries and files may be written, because all members can read them.
    """

    version: str
    feature_level: int

    @classmethod
    def of(cls, status: NodeStatus) -> Release:
        return cls(status.version or "nothing", status.feature_level)

    def __str__(self) -> str:
        return f"{self.version} at feature level {self.feature_level}"


async def upgrade(scenario: Scenario, node_command: str | None, layout: Layout) -> None:
    """Upgrade each node in turn, and then shard the cluster if ``layout`` asks for that.

    ``node_command`` starts a node of the new version. None means this installation.
    """
    system = scenario.system
    old = await _read_release(scenario, system)
    new = await _new_release(scenario, node_command)
    await system.install(NODE_COMMAND if node_command is None else words_of(node_command))
    waiting = list(system.nodes)
    early = []
    async with scenario.load(CLIENT_S):
        while waiting:
            early += [
                f"{name} ran {release} before {waiting[0]} was upgraded"
                for name, release in (await _releases(system)).items()
                if release.feature_level > old.feature_level
            ]
            leader = await scenario.leader()
            name = next((name for name in waiting if name != leader), leader)
            role = "the leader" if name == leader else "a follower"
            with scenario.step("upgrade", [name], f"upgrade {name}, {role}, from {old.version} to {new.version}"):
                await system.terminate([name])
                await scenario.start(name)
            waiting.remove(name)
            await scenario.served()
        scenario.expect(
            LEVEL, early or await _upgrade_problems(scenario, new), before=old._asdict(), after=new._asdict()
        )
        if layout != ONE_GROUP:
            await _shard(scenario, layout)
        await scenario.served()
    longest_s = max(each.return_s - each.invoke_s for each in pair(scenario.events) if each.return_s is not None)
    key, time_s = next(((each.key, each.time_s) for each in scenario.events if _is_error(each)), (None, None))
    scenario.expect(NO_ERROR, errors(scenario.events), key, time_s, longest_operation_s=round(longest_s, 3))


async def _shard(scenario: Scenario, layout: Layout) -> None:
    with scenario.step("shard", (), f"spread the keys over {layout.groups} groups"):
        try:
            async with scenario.system.session(scenario.system.nodes, CLIENT_S, as_admin=True) as client:
                await client.set_shards(groups=layout.groups_min, replicas=layout.replicas)
        except DkvError as error:
            raise Undecided(str(error)) from error
        await scenario.settled()


def errors(events: Iterable[Event]) -> list[str]:
    """Describe the errors that reached clients despite their retries. A ``cas`` with a mismatch is not an error."""
    return [
        f"a {event.f} of {event.key} ended with {event.error} at {event.time_s:.3f} s"
        for event in events
        if _is_error(event)
    ]


def _is_error(event: Event) -> bool:
    return event.type in (EventType.FAIL, EventType.INFO) and event.error != MISMATCH


async def _releases(system: DkvSystem) -> dict[str, Release]:
    return {name: Release.of(status) for name, status in (await system.statuses(system.nodes)).items()}


async def _read_release(scenario: Scenario, system: DkvSystem) -> Release:
    async for _ in scenario.polls():
        if (status := (await system.statuses(["n1"]))["n1"]).version:
            return Release.of(status)
    raise Undecided(f"n1 in {system.run_dir.path} does not report its version")


async def _new_release(scenario: Scenario, node_command: str | None) -> Release:
    """Return the version and feature level that the upgraded cluster must reach.

    They are found by starting a separate, fresh node of the new version.
    """
    run_dir = RunDir(scenario.path / "reference")
    spec = ClusterSpec(nodes=1, node_command=node_command, port_offset=scenario.system.spec.port_offset)
    reference = DkvSystem(run_dir, spec)
    try:
        await reference.start()
        return await _read_release(scenario, reference)
    finally:
        await reference.stop()


async def _upgrade_problems(scenario: Scenario, new: Release) -> list[str]:
    """Return a message for each problem after the upgrade.

    All nodes must reach the new version and feature level. The cluster must also accept a transaction, because that
    operation does not exist at the lowest feature level.
    """
    behind: dict[str, Release] = {}
    async for _ in scenario.polls(RAISED_S):
        behind = {name: release for name, release in (await _releases(scenario.system)).items() if release != new}
        if not behind:
            break
    if behind:
        return [f"after {RAISED_S:g} s {name} runs {release}, not {new}" for name, release in behind.items()]
    try:
        async with scenario.system.session(scenario.system.nodes, CLIENT_S) as client:
            await client.txn().compare("upgraded", exists=False).then(Set("upgraded", new.version)).commit()
    except DkvError as error:
        return [
            f"the upgraded cluster refuses a transaction: {error} (the nodes are {', '.join(scenario.system.nodes)})"
        ]
    return []

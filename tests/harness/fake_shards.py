"""Gives the fake system a shard table with two groups, in which every move succeeds at once."""

from dataclasses import replace

import msgspec
from dkv_harness.survey.shards import Group, Replica, Table

from dkv.slots import SLOTS


class FakeShards:
    """It also adds the groups' leaders to the system's surveys."""

    def __init__(self, system):
        self._slots = [1 + slot % 2 for slot in range(SLOTS)]
        self._replicas = {1: system.nodes, 2: system.nodes[:3]}
        self._leaders = {1: system.leader, 2: "n2"}
        self._plain_survey = system.survey
        system.survey = self._survey

    async def table(self, at):
        groups = tuple(Group(number, replicas=replicas) for number, replicas in self._replicas.items())
        return Table(1, True, at, slots=tuple(self._slots), groups=groups)

    async def move(self, at, order):
        group = order["group"]
        for slot in order.get("slots", ()):
            self._slots[slot] = group
        if "to" in order:
            self._replicas[group] = tuple(order["to"] if it == order["from"] else it for it in self._replicas[group])
        if "leader" in order:
            self._leaders[group] = order["leader"]

    async def set_groups(self, at, groups):
        self._replicas[groups] = self._replicas[2]

    async def _survey(self, **options):
        survey = await self._plain_survey(**options)
        return replace(survey, members=tuple(map(self._with_groups, survey.members)))

    def _with_groups(self, member):
        led = tuple(Replica(group, "leader") for group, leader in self._leaders.items() if leader == member.name)
        return replace(member, status=member.status and msgspec.structs.replace(member.status, groups=led))

"""Draws the states and faults of a test as lanes (chart rows): one for each node and one for the cluster. Pure."""

import re
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from html import escape

from dkv_harness.load.counters.timeline import JOINS, LEADS, LEAVES, Condition, Membership, Span, Timeline
from dkv_harness.load.pages.drawing import (
    CHARACTER,
    FAINT,
    GREEN,
    GREY,
    ON_COLOUR,
    PURPLE,
    RED,
    SMALL,
    Axis,
    bar,
    text,
)  # fmt: skip
from dkv_harness.results.wording import truncated
from dkv_harness.runtime.node_names import by_number

HEIGHT = 14
"""The height of a lane, in pixels."""
NODES_MAX = 9
"""The maximum number of node lanes (rows) in the main chart. If there are more nodes, several share the last lane."""
NAME_MAX = 21
"""The maximum length of a lane's name in characters. It fits any IPv4 address with its port."""
LABEL_MIN = 5
"""The minimum number of characters that must fit into a bar for the bar to get a label."""
CLUSTER = "cluster"
"""The lane of the conditions that belong to no single node, such as a cut link or the lack of a leader."""
LEGEND = (("leads", GREEN), ("down, or a link fault", RED), ("impaired", PURPLE), ("joins or leaves", GREY))
_SUBJECT = re.compile(r"(\S+?)(?:'s|:)? (.*)", re.DOTALL)
"""Splits a label such as "n1 stopping", "n1's disk is full" or "n1: lag" into its first word and the rest."""
_STOPPING = "stopping"

Extent = tuple[float, float]


@dataclass(frozen=True, slots=True)
class Bar:
    """A bar in a lane, for one period in which a condition held. ``label`` omits the node name if the lane shows it."""

    span: Span
    label: str
    colour: str


@dataclass(frozen=True, slots=True)
class Lane:
    """One row of the chart. A later bar is drawn over an earlier one."""

    name: str
    bars: Sequence[Bar]
    memberships: Sequence[Membership] = ()

    @property
    def short_name(self) -> str:
        """The lane's name. A long name is shortened in the middle, since addresses may differ at the start or
        the end.
        """
        half = NAME_MAX // 2
        return self.name if len(self.name) <= NAME_MAX else f"{self.name[:half]}…{self.name[-half:]}"


def of_timeline(timeline: Timeline, nodes_max: int | None = NODES_MAX) -> list[Lane]:
    """Return the nodes' lanes, sorted by name, followed by the cluster's lane if that has any bars.

    If there are more than ``nodes_max`` nodes, some share one lane: first the nodes that have left the cluster, then
    those whose state has been unchanged for longest.
    """
    memberships = defaultdict[str, list[Membership]](list)
    for membership in timeline.memberships:
        memberships[membership.node].append(membership)
    # A change of the voters has the node's name, also where the nodes are otherwise known by their addresses.
    named = {span.condition.node for span in timeline.spans if span.condition.state not in ("", JOINS, LEAVES)}
    spans: dict[str, list[Span]] = {node: [] for node in {*memberships, *named}}
    of_cluster: list[Span] = []
    for span in timeline.spans:
        spans.get(_subject(span.condition)[0], of_cluster).append(span)

    def relevance(node: str) -> tuple[float, bool, float]:
        member_until_s = max((each.to_s for each in memberships[node]), default=0)
        has_condition = any(span.to_s >= member_until_s for span in spans[node])
        return member_until_s, has_condition, max((span.from_s for span in spans[node]), default=0)

    nodes = sorted(spans, key=by_number)
    others = []
    if nodes_max is not None and len(nodes) > nodes_max:
        others = sorted(nodes, key=relevance, reverse=True)[nodes_max - 1 :]
    found = [
        Lane(node, _bars(spans[node], spans, is_own=True), memberships[node]) for node in nodes if node not in others
    ]
    if others:
        shared = [span for node in others for span in spans[node]]
        periods = [membership for node in others for membership in memberships[node]]
        found.append(Lane(f"{len(others)} others", _bars(shared, spans), periods))
    if of_cluster:
        found.append(Lane(CLUSTER, _bars(of_cluster, spans)))
    return found


def _subject(condition: Condition) -> tuple[str, str]:
    """Split a condition such as "n1 paused" into its subject, which may be a node's name, and the rest of its text."""
    if condition.node:
        return condition.node, str(condition.state)
    found = _SUBJECT.fullmatch(condition.label)
    return (found[1], found[2]) if found else ("", condition.label)


def _bars(spans: Iterable[Span], nodes: Collection[str], *, is_own: bool = False) -> list[Bar]:
    """Return the bars in drawing order, such that all stay visible.

    Bars that mark the leader come first, at the bottom. Of the others, shorter bars are drawn over longer ones.
    """
    ordered = sorted(spans, key=lambda span: (span.condition.state != LEADS, span.from_s - span.to_s))
    bars = []
    for span in ordered:
        label = _subject(span.condition)[1] if is_own else span.condition.label
        bars.append(Bar(span, label, _colour(span.condition, nodes)))
    return bars


def _colour(condition: Condition, nodes: Collection[str]) -> str:
    if not condition.is_fault:
        return GREEN if condition.state == LEADS else GREY
    node, state = _subject(condition)
    is_impaired = node in nodes and not condition.state and state != _STOPPING
    return PURPLE if is_impaired else RED


def draw(axis: Axis, top: int, lanes: Sequence[Lane]) -> Iterator[str]:
    """Draw the lanes below each other. A thin line shows when a node was a member."""
    for number, lane in enumerate(lanes):
        y = top + number * HEIGHT
        name = text(axis.left - 6, y + SMALL - 1, lane.short_name)
        yield f'<g font-size="{SMALL}"><title>{escape(lane.name)}</title>{name}</g>'
        for each in lane.memberships:
            line = f"M{axis.x(each.from_s)} {y + HEIGHT / 2 - 1}H{axis.x(each.to_s)}"
            yield f'<path d="{line}" stroke="{FAINT}" stroke-width="2"/>'
        for shown in lane.bars:
            # An impaired node may lead, so its bar leaves the edge of the leader's bar free.
            inset = 2 * (shown.colour == PURPLE)
            yield bar(axis, shown.span, y + inset, HEIGHT - 2 - inset, shown.colour)
        labels = "".join(text(x, y + SMALL - 1, label, "start") for x, label in labels_of(axis, lane.bars))
        yield f'<g font-size="{SMALL}" fill="{ON_COLOUR}" pointer-events="none">{labels}</g>'


def labels_of(axis: Axis, bars: Sequence[Bar]) -> Iterator[tuple[float, str]]:
    """Yield the x position and the text of each bar's label.

    A label is placed in the widest part of its bar that no other bar covers.
    """
    extents = [axis.extent(each.span) for each in bars]
    for number, (each, extent) in enumerate(zip(bars, extents, strict=True)):
        if _room(extent) < LABEL_MIN:
            continue
        free = _widest_part(extent, extents[number + 1 :])
        if _room(free) >= LABEL_MIN:
            yield free[0] + 3, truncated(each.label, _room(free))


def _room(extent: Extent) -> int:
    """Return how many characters fit into the horizontal range ``extent``."""
    return int((extent[1] - extent[0]) / CHARACTER)


def _widest_part(extent: Extent, covers: Iterable[Extent]) -> Extent:
    left, right = extent
    parts = []
    for cover_left, cover_right in sorted(covers):
        parts.append((left, min(cover_left, right)))
        left = max(left, cover_right)
    parts.append((left, right))
    return max(parts, key=lambda part: part[1] - part[0])

"""Draws an anomaly's cycle of transactions as text and as SVG: one below the other, and an arrow back to the first."""

from collections.abc import Iterator
from html import escape
from textwrap import wrap

from dkv_harness.checker.promises.anomalies import ASSUMED, RW, WR, WW, Anomaly, Dependency, clauses
from dkv_harness.checker.words import described
from dkv_harness.history.operations import Operation
from dkv_harness.runtime.terminal import clean

WIDTH = 760
LEFT = 64
LINE = 20
LINE_CHARS = 72
INK = "#1f2328"
GREY = "#59636e"
COLOURS = {WW: "#8250df", WR: "#0969da", RW: "#cf222e"}


def text(anomaly: Anomaly) -> list[str]:
    """Return the lines for a terminal: the cycle, then the other transactions that the proof needs."""
    lines = []
    for number, (each, clause) in enumerate(zip(anomaly.cycle, clauses(anomaly.cycle), strict=True), 1):
        operation = each.before.operation
        lines.append(f"{'┌─▶' if number == 1 else '│  '} T{number}  {described(operation)}   ({_origin(operation)})")
        lines.append(f"{'└───┘' if number == len(anomaly.cycle) else '│   ▼'}   {_label(each)}: {clause}")
    return lines + list(_others(anomaly))


def _others(anomaly: Anomaly) -> Iterator[str]:
    members = {each.before.operation for each in anomaly.cycle}
    return (f"given   {described(each)}   ({_origin(each)})" for each in anomaly.operations if each not in members)


def _origin(operation: Operation) -> str:
    when = f"at {operation.invoke_s:.4f} s" if operation.return_s else f"event {operation.invoked + 1}"
    key = "" if operation.key is None else f"key {operation.key}, "
    outcome = "" if operation.known else ", mismatch" if operation.answered else ", outcome unknown"
    return f"{key}process {operation.process}, {when}{outcome}"


def _label(dependency: Dependency) -> str:
    return dependency.kind + " (assumed)" * dependency.assumed


def svg(anomaly: Anomaly) -> str:
    """Return the drawing as a self-contained SVG document."""
    parts = [_text(24, 38, anomaly.name, INK, 'font-size="20" font-weight="bold"')]
    y = 60
    x = LEFT + 28
    for number, (each, clause) in enumerate(zip(anomaly.cycle, clauses(anomaly.cycle), strict=True), 1):
        lines = wrap(described(each.before.operation), LINE_CHARS)
        height = LINE * (len(lines) + 2)
        box = f'x="{LEFT}" y="{y}" width="{WIDTH - LEFT - 24}" height="{height}"'
        parts.append(f'<rect {box} rx="8" fill="#f6f8fa" stroke="{GREY}"/>')
        parts.append(_text(LEFT + 16, y + 25, f"T{number}", INK, 'font-weight="bold"'))
        parts += _paragraph(x + 24, y + 25, lines, INK)
        parts.append(_text(x + 24, y + height - 14, _origin(each.before.operation), GREY, 'font-size="12"'))
        y += height
        lines = wrap(f"{_label(each)}: {clause}", LINE_CHARS)
        colour = COLOURS.get(each.kind, GREY)
        end = y + LINE * (len(lines) + 2)
        way = f"M{x} {y}V{end - 10}"
        head = f"M{x} {end}l-6 -12h12z"
        if number == len(anomaly.cycle):
            way = f"M{x} {y}V{end - 16}H28V90H{LEFT - 10}"
            head = f"M{LEFT} 90l-12 -6v12z"
        dashes = ' stroke-dasharray="6 4"' * each.assumed
        parts.append(f'<path d="{way}" fill="none" stroke="{colour}" stroke-width="2"{dashes}/>')
        parts += [f'<path d="{head}" fill="{colour}"/>', *_paragraph(x + 24, y + 34, lines, colour)]
        y = end
    notes = [*_others(anomaly), *[f"dashed: {ASSUMED}"] * any(each.assumed for each in anomaly.cycle)]
    lines = [line for note in notes for line in wrap(note, LINE_CHARS + 10)]
    parts += _paragraph(24, y + 16, lines, GREY)
    height = y + LINE * len(lines) + 12
    return (
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{height}" viewBox="0 0 {WIDTH} {height}" '
        f'font-family="monospace" font-size="14" role="img">\n<title>{escape(clean(anomaly.sentence))}</title>\n'
        '<rect width="100%" height="100%" fill="white"/>\n' + "\n".join(parts) + "\n</svg>\n"
    )


def _paragraph(x: int, y: int, lines: list[str], colour: str) -> list[str]:
    return [_text(x, y + LINE * number, line, colour) for number, line in enumerate(lines)]


def _text(x: int, y: int, words: str, colour: str, style: str = "") -> str:
    return f'<text x="{x}" y="{y}" fill="{colour}" {style}>{escape(clean(words))}</text>'

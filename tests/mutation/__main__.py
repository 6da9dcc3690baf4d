"""``python -m tests.mutation`` measures which share of small random changes to the store the fast tests notice.

Cosmic Ray makes the changes. Its own runner is not used, because it can neither draw a sample nor run only the tests
of the changed line.
"""

import ast
import difflib
import os
import random
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import islice
from typing import NamedTuple

import click
from cosmic_ray.ast import ast_nodes, get_ast
from cosmic_ray.mutating import mutate_code
from cosmic_ray.plugins import get_operator

from tests.mutation.workspace import Fate, Workspace
from tests.paths import ROOT

SOURCES = ("dkv/kv", "dkv/store", "dkv/raft", "dkv/client/locking", "dkv/client/mirrors")
TESTS = ("tests/dkv", "tests/sim")
ARITHMETIC = ("Add_Sub", "Sub_Add", "Mul_Add", "Div_Mul", "FloorDiv_Mul", "Mod_FloorDiv")
COMPARISONS = ("Lt_LtE", "LtE_Lt", "Gt_GtE", "GtE_Gt", "Eq_NotEq", "NotEq_Eq", "Is_IsNot", "IsNot_Is")
OPERATORS = (
    *(f"ReplaceBinaryOperator_{pair}" for pair in ARITHMETIC),
    *(f"ReplaceComparisonOperator_{pair}" for pair in COMPARISONS),
    "AddNot",
    "NumberReplacer",
    "ReplaceAndWithOr",
    "ReplaceBreakWithContinue",
    "ReplaceContinueWithBreak",
    "ReplaceFalseWithTrue",
    "ReplaceOrWithAnd",
    "ReplaceTrueWithFalse",
    "ReplaceUnaryOperator_Delete_Not",
    "ZeroIterationForLoop",
)
"""The changes that resemble a programmer's slip. Others, such as ``<<`` for ``+``, would inflate the score."""


class Mutation(NamedTuple):
    """A change by Cosmic Ray's ``operator``, at its place number ``occurrence`` in the file."""

    path: str
    line: int
    operator: str
    occurrence: int

    def applied_to(self, source: str) -> str:
        return mutate_code(source, get_operator(f"core/{self.operator}")(), self.occurrence)

    def difference(self, source: str) -> str:
        changed = self.applied_to(source)
        _, _, *lines = difflib.unified_diff(source.splitlines(), changed.splitlines(), n=0, lineterm="")
        return "\n".join(lines)


def lines_of_logic(source: str) -> set[int]:
    """Return the lines in the bodies of functions, without assertions, which hold in any passing test.

    The other lines are mostly limits and timeouts. One byte or second more is no fault, and no test covers them.
    """
    bodies: set[int] = set()
    assertions: set[int] = set()
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            bodies.update(range(node.body[0].lineno, node.end_lineno + 1))
        elif isinstance(node, ast.Assert):
            assertions.update(range(node.lineno, node.end_lineno + 1))
    return bodies - assertions


def mutations_in(path: str) -> Iterator[Mutation]:
    """Yield the possible changes of a file."""
    source = (ROOT / path).read_text()
    wanted = lines_of_logic(source)
    nodes = list(ast_nodes(get_ast(source)))
    for name in OPERATORS:
        operator = get_operator(f"core/{name}")()
        lines = (line for node in nodes for (line, _), _ in operator.mutation_positions(node))
        yield from (Mutation(path, line, name, number) for number, line in enumerate(lines) if line in wanted)


def is_valid(mutation: Mutation) -> bool:
    """Whether the result is still Python. Cosmic Ray's parser misreads some newer syntax, such as ``match``."""
    try:
        ast.parse(mutation.applied_to((ROOT / mutation.path).read_text()))
    except SyntaxError:
        return False
    return True


@click.command(help="Try random mutants of the store against the fast tests. Each SOURCE is a folder or a file.")
@click.argument("sources", nargs=-1, metavar="[SOURCE]...")
@click.option("--seed", default=1, show_default=True, help="The seed that orders all possible mutants.")
@click.option("--count", type=click.IntRange(1), default=300, show_default=True, help="How many mutants to try.")
@click.option("--skip", type=click.IntRange(0), default=0, help="How many mutants of that order to pass over first.")
@click.option("--tests", multiple=True, default=TESTS, show_default=True, help="A folder or file of tests; repeatable.")
def main(sources: tuple[str, ...], seed: int, count: int, skip: int, tests: tuple[str, ...]) -> None:
    files = sorted(file.relative_to(ROOT) for file in ROOT.glob("dkv/**/*.py"))
    paths = [str(file) for file in files if any(map(file.is_relative_to, sources or SOURCES))]
    mutations = [mutation for path in paths for mutation in mutations_in(path)]
    random.Random(seed).shuffle(mutations)
    if not (drawn := list(islice(filter(is_valid, mutations), skip, skip + count))):
        raise click.UsageError(f"No mutant is left to try: these sources of dkv/ have {len(mutations)}.")
    print(f"{len(drawn)} of {len(mutations)} possible mutants. Recording the lines of each test.", flush=True)
    workspace = Workspace(ROOT / "runs" / "mutation", tests)

    def fate_of(mutation: Mutation) -> Fate:
        changed = mutation.applied_to(workspace.source(mutation.path))
        return workspace.fate_of(mutation.path, mutation.line, changed)

    fates = Counter[Fate]()
    with ThreadPoolExecutor(os.process_cpu_count()) as pool:
        for number, (mutation, fate) in enumerate(zip(drawn, pool.map(fate_of, drawn), strict=True), skip):
            fates[fate] += 1
            print(f"{number:4}  {fate:9}  {mutation.path}:{mutation.line}  {mutation.operator}", flush=True)
            if fate is Fate.SURVIVED:
                print(mutation.difference(workspace.source(mutation.path)), flush=True)
    print(", ".join(f"{fates[fate]} {fate} ({fates[fate] / len(drawn):.0%})" for fate in Fate))


if __name__ == "__main__":
    main()

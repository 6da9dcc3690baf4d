"""Where mypyc makes something else of the same source, in silence, the compiled modules keep away from it."""

import ast
import importlib
import tomllib
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest

import dkv

ROOT = Path(__file__).parent.parent
BUILD = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["hatch"]["build"]
MODULES = BUILD["targets"]["wheel"]["hooks"]["custom"]["modules"]
IMPORTABLE = [module for module in MODULES if not module.startswith("dkv_harness.load.light.")]
"""The light generator imports Locust, which would patch the standard library of the tests' process."""
NEVER_DECODED = {"Form", "Judged", "Payload", "WatchPlan"}
"""Structs that only carry values within a node, so that nothing reads the types of their fields."""
LAZY = {"chain", "filter", "islice", "iter", "map", "zip"}
NEVER_WAIT = ("asyncio.timeout(", "asyncio.timeout_at(")
"""Asynchronous contexts whose exit does not suspend."""


def tree_of(module: str) -> ast.Module:
    folder = ROOT / "harness" if module.startswith("dkv_harness.") else ROOT
    return ast.parse((folder / f"{module.replace('.', '/')}.py").read_text())


def traps(tree: ast.Module) -> Iterator[str]:
    assigned = [each for each in tree.body if isinstance(getattr(each, "value", None), ast.Tuple)]
    tuples = {ast.unparse(getattr(each, "target", None) or each.targets[0]) for each in assigned}
    for node in ast.walk(tree):
        match node:
            case ast.Name(id="id", ctx=ast.Load()) if not has_variable(tree, "id"):
                yield "id(): tuples and numbers are copied"
            case ast.Compare(ops=[ast.Is() | ast.IsNot()], comparators=[ast.Name(id=name)]) if name in tuples:
                yield f"is {name}: tuples are copied"
            case ast.AnnAssign(annotation=ast.Name(id="Final"), value=ast.Tuple(elts=[ast.Constant(float()), *_])):
                yield f"line {node.lineno}: a final tuple that begins with a float counts as not set"
            case ast.Call(func=ast.Name(id="field")) if "init=False" in ast.unparse(node):
                yield f"line {node.lineno}: a field that is no argument loses its default"
            case ast.ClassDef(bases=[ast.Attribute(attr="Struct")]) if node.name not in NEVER_DECODED:
                yield f"{node.name}: a Struct loses the types of its fields"
            case ast.Return(value=ast.GeneratorExp()) | ast.Assign(targets=[ast.Name()], value=ast.GeneratorExp()):
                yield f"line {node.lineno}: a generator expression is not lazy"
            case ast.Call(func=ast.Name(id=name), args=args) if name in LAZY and ast.GeneratorExp in map(type, args):
                yield f"line {node.lineno}: a generator expression is not lazy"
            case ast.ExceptHandler(body=body) | ast.Try(finalbody=body) if waits(body):
                yield f"line {node.lineno}: while it waits, the exception that it handles is that of all tasks"
            case ast.AsyncWith(items=items) if not all(ast.unparse(each).startswith(NEVER_WAIT) for each in items):
                yield f"line {node.lineno}: its exit may wait while it handles an exception"
            case ast.FunctionDef() if "contextmanager" not in map(ast.unparse, node.decorator_list):
                guarded = [
                    each for each in ast.walk(node) if isinstance(each, ast.With) or getattr(each, "finalbody", 0)
                ]
                if any(isinstance(inner, ast.Yield | ast.YieldFrom) for each in guarded for inner in ast.walk(each)):
                    yield f"{node.name}: a generator that is dropped does not clean up"


def waits(body: list[ast.stmt]) -> bool:
    kinds = ast.Await | ast.AsyncWith | ast.AsyncFor | ast.Yield | ast.YieldFrom
    return any(isinstance(inner, kinds) for each in body for inner in ast.walk(each))


def has_variable(tree: ast.Module, name: str) -> bool:
    stored = (each.id for each in ast.walk(tree) if isinstance(each, ast.Name) and isinstance(each.ctx, ast.Store))
    return name in stored or any(isinstance(each, ast.arg) and each.arg == name for each in ast.walk(tree))


@pytest.mark.slow
def test_compiled_modules_avoid_constructs_that_mypyc_treats_differently() -> None:
    found = [f"{module}: {trap}" for module in MODULES for trap in traps(tree_of(module))]
    found += [
        f"{module}: it is not {dkv.FORM}"
        for module in IMPORTABLE
        if importlib.import_module(module).__file__.endswith(".so") != (dkv.FORM == "compiled")
    ]
    assert not found, "\n".join(found)


@pytest.mark.slow
def test_each_module_names_its_own_file_so_that_a_traceback_prints_without_a_warning() -> None:
    for module in map(importlib.import_module, IMPORTABLE):
        assert Path(module.__file__).is_file()
        assert module.__loader__ == module.__spec__.loader


@pytest.mark.parametrize(
    "source",
    [
        "set(map(id, early))",
        "ALONE = ('',)\nkeys is ALONE",
        "LIMITS_S: Final = (0.01, 60.0)",
        "writes: int = field(default=0, init=False)",
        "async def cas():\n try: write()\n except Mismatch: await read(); raise",
        "async def work():\n try: read()\n finally: await close()",
        "async def run():\n async with asyncio.TaskGroup(): work()",
        "class Body(msgspec.Struct): key: str",
        "parts = chain([first], (encode(each) for each in records))",
        "def parts(): return (encode(each) for each in records)",
        "def blocks():\n try: yield\n finally: thaw()",
    ],
)
def test_the_check_detects_each_construct_that_mypyc_treats_differently(source: str) -> None:
    assert len(list(traps(ast.parse(source)))) == 1


def test_exceptions_defined_in_compiled_modules_are_safe_to_garbage_collect() -> None:
    """A native subclass of a Python exception has its attributes and its weak references in one slot. The process ends
    with a segmentation fault when the collector finds such an error in a cycle."""
    for module in IMPORTABLE:
        for each in tree_of(module).body:
            kind = getattr(importlib.import_module(module), each.name) if isinstance(each, ast.ClassDef) else None
            if kind is not None and issubclass(kind, BaseException) and kind.__base__.__module__ != "builtins":
                assert "native_class=False" in ast.unparse(each), kind
                assert kind.__weakrefoffset__ != kind.__dictoffset__, kind


def test_the_message_structs_between_nodes_keep_their_field_types_when_compiled() -> None:
    """A field that has lost its type shows as a custom one, and fails only when such a request crosses a link."""
    paths = [path for folder in ("backup", "sharding", "watch") for path in (ROOT / "dkv" / folder).glob("[a-z]*.py")]
    modules = [importlib.import_module(f"dkv.{path.parent.name}.{path.stem}") for path in paths]
    kinds = {each for module in modules for each in vars(module).values() if isinstance(each, msgspec.StructMeta)}
    assert len(kinds) > 30
    assert [each for each in kinds if "CustomType" in repr(msgspec.inspect.type_info(each))] == []


@pytest.mark.slow
def test_no_interpreted_class_inherits_from_a_compiled_class() -> None:
    """That fails only when the first instance is made, which may be in a rare case."""
    closed = {
        (module, each.name)
        for module in MODULES
        for each in tree_of(module).body
        if isinstance(each, ast.ClassDef) and "allow_interpreted_subclasses" not in ast.unparse(each)
    }
    modules = {
        ".".join(path.relative_to(package.parent).with_suffix("").parts)
        for package in (ROOT / "dkv", ROOT / "harness/dkv_harness")
        for path in package.rglob("*.py")
    }
    for module in modules.difference(MODULES):
        nodes = list(ast.walk(tree_of(module)))
        imported = {
            (each.module, name.name) for each in nodes if isinstance(each, ast.ImportFrom) for name in each.names
        }
        bases = {ast.unparse(base).partition("[")[0] for each in nodes for base in getattr(each, "bases", ())}
        assert not bases & {name for _, name in imported & closed}, module

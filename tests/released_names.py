"""Lists the public names, arguments, options and routes. ``released_names.txt`` has those of the last release.

At a release: ``python -m tests.released_names > tests/released_names.txt``. The first line names the version.
Each other line is a subject, a colon and its words.
"""

import inspect
from importlib import import_module

import click
from dkv_harness.cli.main import verbs

import dkv.client
from dkv.api.openapi.operations import OPERATIONS
from dkv.cli.main import program
from dkv.errors import BY_CODE


def arguments(function):
    """Each argument's name; ``name@2`` if it may also be given at that place, and ``name?`` if it may be left out."""
    parameters = [each for each in inspect.signature(function).parameters.values() if each.name != "self"]
    for place, each in enumerate(parameters):
        yield each.name
        if each.kind is each.POSITIONAL_OR_KEYWORD:
            yield f"{each.name}@{place}"
        if each.default is not each.empty:
            yield f"{each.name}?"


def of_class(name, kind):
    own = [base for base in reversed(kind.__mro__) if base.__module__.startswith("dkv.")]
    members = {member: value for base in own for member, value in vars(base).items() if not member.startswith("_")}
    yield name, sorted(members)
    if name in ("Client", "AsyncClient", "Retry"):
        yield f"{name}()", arguments(kind)
    for member, value in members.items():
        if inspect.isfunction(value):
            yield f"{name}.{member}()", arguments(value)


def of_client():
    yield "dkv.client", dkv.client.__all__
    yield from of_class("AsyncWatch", import_module("dkv.client.watch_aio").AsyncWatch)
    for name in dkv.client.__all__:
        value = getattr(dkv.client, name)
        if inspect.isfunction(value):
            yield f"{name}()", arguments(value)
        elif inspect.isclass(value) and not issubclass(value, Exception):
            yield from of_class(name, value)


def of_command(path, command):
    context = click.Context(command)
    options = [each for each in command.get_params(context) if isinstance(each, click.Option)]
    yield path, sorted(name for each in options for name in (*each.opts, *each.secondary_opts))
    for name in command.list_commands(context) if isinstance(command, click.Group) else ():
        yield from of_command(f"{path} {name}", command.get_command(context, name))


def present():
    routes = [(route, sorted({*about.parameters, *about.headers})) for route, about in OPERATIONS.items()]
    errors = [(code, [kind.__name__, str(kind.status), *kind.fields]) for code, kind in BY_CODE.items()]
    found = [*of_client(), *of_command("dkv", program), *of_command("dkv-harness", verbs), *routes, *errors]
    return {subject: list(words) for subject, words in found}


if __name__ == "__main__":
    print(dkv.__version__)
    for subject, words in present().items():
        print(f"{subject}:", *words)

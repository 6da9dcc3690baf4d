"""Each recipe of the manual runs as it is printed, and its own assertions hold."""

import os
import re
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from tests.system.processes import PATIENCE_S, Process

pytestmark = pytest.mark.slow

OPENING, *RECIPES = (Path(__file__).parents[2] / "dkv" / "docs" / "recipes.md").read_text().split("\n## ")
CODE = re.compile(r"^```(\w+)\n(.*?)^```", re.MULTILINE | re.DOTALL)


@pytest.fixture(scope="module")
def address(tmp_path_factory):
    with closing(Process(tmp_path_factory.mktemp("node"), "n1")) as node:
        yield node.wait_ready().ready["rest"]


@pytest.mark.parametrize("recipe", RECIPES, ids=lambda recipe: recipe.partition("\n")[0])
def test_recipe(address, recipe):
    [(language, code)] = CODE.findall(recipe)
    assert re.search(r"\b(assert|test) ", code), "a recipe shows its result"
    if language == "python":
        command = [sys.executable, "-c", CODE.search(OPENING)[2].replace("127.0.0.1:30001", address) + code]
    else:
        command = ["sh", "-ec", f'dkv() {{ "$PYTHON" -m dkv "$@"; }}\n{code}wait']
    environment = {**os.environ, "DKV_NODES": address, "PYTHON": sys.executable}
    subprocess.run(command, env=environment, check=True, timeout=2 * PATIENCE_S)

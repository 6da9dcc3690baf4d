"""What was released stays: names, arguments, options, routes and errors. Anything may be added."""

import subprocess
import sys
from importlib.resources import files
from pathlib import Path

import pytest

import dkv
from tests.released_names import present
from tests.system.kept_results import KEPT

VERSION, _, RELEASED = Path(__file__).with_name("released_names.txt").read_text().partition("\n")


def missing(released, found):
    for line in released.splitlines():
        subject, _, words = line.partition(":")
        if subject not in found:
            yield subject
        else:
            yield from (f"{subject}: {word}" for word in words.split() if word not in found[subject])


def test_every_released_public_name_still_exists():
    assert "dkv lock: " in RELEASED
    assert list(missing(RELEASED, present())) == []


def test_the_guards_of_a_release_have_followed_the_version():
    advice = 'The version has risen. Follow "Make a release" in dkv/docs/contributing.md.'
    assert dkv.__version__ == VERSION, advice
    assert (KEPT / f"{dkv.__version__}.tar.xz").exists(), advice


def test_the_released_names_check_detects_removals_and_allows_additions():
    found = {"dkv get": ["--level", "--new"], "dkv new": []}
    assert list(missing("dkv get: --level --meta\nGET /:", found)) == ["dkv get: --meta", "GET /"]


@pytest.mark.parametrize("package", ["dkv", "dkv_harness"])
def test_each_package_ships_a_py_typed_marker(package):
    assert (files(package) / "py.typed").is_file()


@pytest.mark.slow
def test_the_public_names_outside_the_package_itself_need_no_import_of_their_own():
    program = "import dkv.client; dkv.client.locks.now(); dkv.client.watch_aio.AsyncWatch"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr

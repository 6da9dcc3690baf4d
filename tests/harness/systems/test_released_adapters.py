"""What the authors of adapters have copied from a release, or rely on, still works."""

import runpy
import zipfile
from importlib.resources import files

import pytest
from dkv_harness.systems import registry

from tests.system.releases import archive

SYSTEMS = "harness/dkv_harness/systems"


@pytest.mark.slow
@pytest.mark.parametrize("version", ["0.10.0.dev0", "0.11.0.dev0"])
def test_copies_of_the_built_in_adapters_import(version, tmp_path):
    with zipfile.ZipFile(archive(version, tmp_path, SYSTEMS)) as sources:
        sources.extractall(tmp_path)
    copies = {path.stem: runpy.run_path(str(path)) for path in (tmp_path / SYSTEMS).glob("*.py")}
    for name, target in copies["registry"]["BUILT_IN"].items():
        adapter = copies[name][target.partition(":")[2]]
        assert registry.find(adapter) is adapter


@pytest.mark.parametrize("package", ["dkv", "dkv_harness"])
def test_type_checkers_may_read_the_package(package):
    assert (files(package) / "py.typed").is_file()

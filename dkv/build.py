"""The step of a wheel's build that compiles the performance-critical modules with mypyc.

``pyproject.toml`` lists these modules. The step works on a copy, so a checkout never holds a compiled module that would
hide a change of its source.
"""

import os
import shlex
import shutil
import subprocess
import sys
import sysconfig
import tempfile
import traceback
from contextlib import suppress
from importlib import resources
from pathlib import Path
from typing import Any, Final

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

SETUP: Final = """
from mypyc.build import mypycify
from setuptools import setup

extensions = mypycify(
    ["--ignore-missing-imports", "--cache-dir=cache/{package}", *{files!r}],
    group_name="{package}.native",
    target_dir="build/{package}",
    opt_level="2",
    debug_level="0",
    strip_asserts=False,
)
for each in extensions:
    each.extra_compile_args = [*each.extra_compile_args, *{flags!r}]
library = extensions[0]
assert library.name == "{package}.native__mypyc", library.name
library.include_dirs.insert(0, {runtime_folder!r})
if parallel_flags := {parallel_flags!r}:
    library.extra_compile_args += parallel_flags
    library.extra_link_args = [*library.extra_compile_args, "-w"]
setup(script_args=["--quiet", "build_ext", "--inplace", "--parallel={cores}"], packages=[], ext_modules=extensions)
"""
"""The ``setup.py`` script that compiles one package. Assertions are kept, because they protect the data. All modules of
the package go into one shared library, so that they can call each other directly. Each module also gets a stub
extension, which loads that library. No module may have the library's name, or mypyc gives it a wrong ``__file__``.
"""

FLAGS: Final = ["-fvisibility=hidden", "-fno-plt"] if sys.platform == "linux" else []
"""Compiler flags for fast calls. Without them, each call goes through the linker's table (PLT) and none is inlined."""

QUICK_PARSE_FLAG: Final = "-Wno-misleading-indentation"
"""Turns off a GCC warning whose check is very slow.

For this warning GCC looks up lines in the source, which takes two minutes in a file of half a million lines. Without
it, the file is parsed in five seconds, and the generated code is the same.
"""

PARALLEL_FLAGS: Final = ["-flto=auto", "-flto-partition=balanced"]
"""Flags that let GCC use all cores. A library is one C file, which is normally compiled on one core. With these flags
GCC still decides what to inline for the whole library, and then generates the code in parts, in parallel if ``make`` is
installed.
"""

RUNTIME_FOLDER: Final = "runtime"
"""The folder for dkv's patched copy of one file of mypyc's C runtime. It is searched before mypyc's own folder."""

CORRECTIONS: Final = {
    # A cancelled coroutine passes the exception on to the object that it awaits. mypyc calls ``throw`` with three
    # arguments, which is deprecated. Under ``-W error``, the warning would be raised in place of the cancellation.
    "PyObject_CallFunctionObjArgs(_m, type, value, traceback, NULL)": "PyObject_CallOneArg(_m, value)",
    # mypyc expects the library beside its package, but it is inside. A module's ``__file__`` and ``__loader__`` would
    # name a file that does not exist, and Python would warn whenever it prints a traceback through that module.
    "PyUnicode_Substring(shared_lib_file, 0, sep)": (
        "PyUnicode_Substring(shared_lib_file, 0, PyUnicode_FindChar(shared_lib_file, sep_char, 0, sep, -1))"
    ),
}
"""The expressions in mypyc's ``misc_ops.c`` that dkv replaces, each with its replacement."""


class Compile(BuildHookInterface):
    """The build hook. ``DKV_COMPILE=0`` builds pure Python (the plain form). ``DKV_COMPILE=1`` makes a missing C
    compiler an error; by default the build then falls back to the plain form.
    """

    def dependencies(self) -> list[str]:
        """Return the build's dependencies: mypyc, and the libraries whose types it reads.

        An editable build needs none of them. Hatchling does not tell this hook whether the build is editable, so the
        hook finds out by inspecting the call stack.
        """
        if any(frame.name == "get_requires_for_build_editable" for frame in traceback.extract_stack()):
            return []
        return [*self.config["compiler"], *self.metadata.core.dependencies] if _is_wanted() else []

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        if version == "editable":
            return
        if not _is_wanted():
            self.app.display_warning(
                "dkv is built as pure Python: DKV_COMPILE is 0, or a C compiler or Python.h is missing."
            )
            return
        self._scratch = tempfile.TemporaryDirectory()  # Keep a reference until the build ends.
        scratch = Path(self._scratch.name)
        packages = [Path(self.root, each) for each in self.build_config.packages]
        for package in packages:
            shutil.copytree(package, scratch / package.name, ignore=shutil.ignore_patterns("__pycache__"))
        files = [f"{module.replace('.', '/')}.py" for module in self.config["modules"]]
        self.app.display_waiting(f"Compiling {len(files)} modules, which takes some minutes.")
        flags = [*FLAGS, QUICK_PARSE_FLAG]
        cores = os.cpu_count() or 1
        _write_corrected_runtime(scratch / RUNTIME_FOLDER)
        options = {
            "flags": flags,
            "parallel_flags": _parallel_flags(scratch),
            "cores": cores,
            "runtime_folder": RUNTIME_FOLDER,
        }
        compilers = [
            subprocess.Popen(
                [sys.executable, "-c", SETUP.format(package=package.name, files=own, **options)], cwd=scratch
            )
            for package in packages
            if (own := [file for file in files if file.startswith(f"{package.name}/")])
        ]
        if {compiler.wait() for compiler in compilers} != {0}:
            raise RuntimeError(
                "dkv could not be compiled; DKV_COMPILE=0 builds pure Python, which has the same features."
            )
        libraries = [path for package in packages for path in (scratch / package.name).rglob("*.so")]
        made = {str(path): str(path.relative_to(scratch)) for path in libraries}
        build_data["force_include"] |= made
        build_data |= {"pure_python": False, "infer_tag": True}


def _is_wanted() -> bool:
    if setting := os.environ.get("DKV_COMPILE"):
        return setting != "0"
    return shutil.which(_compiler()[0]) is not None and Path(sysconfig.get_path("include"), "Python.h").exists()


def _compiler() -> list[str]:
    return shlex.split(os.environ.get("CC") or sysconfig.get_config_var("CC") or "cc")


def _write_corrected_runtime(folder: Path) -> None:
    """Write a copy of mypyc's ``misc_ops.c`` that has the ``CORRECTIONS``."""
    source = resources.files("mypyc").joinpath("lib-rt", "misc_ops.c").read_text(encoding="utf-8")
    for wrong, corrected in CORRECTIONS.items():
        assert source.count(wrong) == 1, f"this version of mypyc does not have {wrong} exactly once"
        source = source.replace(wrong, corrected)
    folder.mkdir()
    (folder / "misc_ops.c").write_text(source, encoding="utf-8")


def _parallel_flags(scratch: Path) -> list[str]:
    """Return ``PARALLEL_FLAGS`` if a trial library can be built with them, and otherwise no flags.

    Clang, and GCC before version 10, reject these flags.
    """
    (scratch / "trial.c").write_text("int trial(void) { return 0; }\n")
    command = [*_compiler(), *PARALLEL_FLAGS, "-Werror", "-fPIC", "-shared", "trial.c", "-o", "trial"]
    with suppress(OSError, subprocess.CalledProcessError):
        subprocess.run(command, cwd=scratch, capture_output=True, check=True)
        return PARALLEL_FLAGS
    return []

"""What others wrote stays text on a terminal, and columns line up whatever is in them."""

import io
import os
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
from dkv_harness.runtime import terminal
from dkv_harness.runtime.terminal import bare, clean, table


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("plain, with ä and 漢字", "plain, with ä and 漢字"),
        ("\x1b[31mred", "\\x1b[31mred"),
        ("two\r\nlines\t", "two\\r\\nlines\\t"),
        ("\u202ekcab", "\\u202ekcab"),
        ("\u200binvisible", "\\u200binvisible"),
        ("a lone half \udc80", "a lone half \\udc80"),
        ("שלום", "שלום"),
        ("👩\u200d👧 می\u200cخواهم 漢\u3000字", "👩\u200d👧 می\u200cخواهم 漢\u3000字"),
    ],
)
def test_terminal_control_characters_are_escaped_exactly_once(text: str, shown: str) -> None:
    assert clean(text) == shown
    assert clean(shown) == shown


@pytest.mark.parametrize("text", ["1", "-2.5", "1e9", "true", "nil", "nothing", "", " x", 'a "b"'])
def test_text_that_could_be_misread_is_printed_in_quotes(text: str) -> None:
    assert bare(text).startswith('"')


@pytest.mark.parametrize("text", ["v17", "1a", "green", "n1, n2"])
def test_unambiguous_text_is_printed_without_quotes(text: str) -> None:
    assert bare(text) == text


def test_columns_line_up_with_wide_combining_and_control_characters() -> None:
    rows = [("key", "n"), ("e\u0301", "1"), ("漢字", "22"), ("\x1b", "3")]
    assert table(rows, numbers_from=1) == ["key    n", "e\u0301      1", "漢字  22", "\\x1b   3"]


# Output to terminals that know only ASCII, to readers who have gone and to disks that are full.


ASCII = ({"PYTHONIOENCODING": "ascii"}, {"LC_ALL": "C", "PYTHONUTF8": "0"})


@pytest.mark.parametrize(
    ("text", "encoding", "expected"),
    [
        ("n1 → n2 · ü", "ascii", b"n1 \\u2192 n2 \\xb7 \\xfc"),
        ("n1 → n2 · ü", "latin-1", b"n1 \\u2192 n2 \xb7 \xfc"),
        ("/tmp/a\udcff", "utf-8", b"/tmp/a\xff"),  # a file whose name is no text
        ("漢", "ascii", b"\\u6f22"),
    ],
)
def test_characters_that_an_encoding_lacks_are_replaced(text: str, encoding: str, expected: bytes) -> None:
    assert text.encode(encoding, terminal.ERRORS) == expected


def test_writing_to_a_pipe_whose_reader_has_closed_raises_no_error() -> None:
    read, write = os.pipe()
    with io.BufferedWriter(terminal.Outlet(write, "wb")) as out:
        out.write(b"one")
        out.flush()
        os.close(read)
        out.write(b"two")
        out.flush()
        assert isinstance(out.raw, terminal.Outlet)
        assert out.raw.unheard


def test_output_to_a_full_disk_raises_an_error_only_once() -> None:
    out = io.BufferedWriter(terminal.Outlet(os.open("/dev/full", os.O_WRONLY), "wb"))
    out.write(b"one")
    with pytest.raises(OSError, match="No space"):
        out.flush()
    out.close()  # what is left in the buffer is nobody's


def run(command: str, **environ: str) -> subprocess.CompletedProcess[str]:
    """A shell's command line, where ``$0`` is dkv-harness."""
    command = command.replace("dkv-harness", f"{shlex.quote(sys.executable)} -m dkv_harness")
    return subprocess.run(
        ["bash", "-c", command], capture_output=True, text=True, timeout=60, env={**os.environ, **environ}, check=False
    )


@pytest.mark.slow
def test_output_has_the_encoding_of_the_locale(latin_1: dict[str, str]) -> None:
    code = "from dkv_harness.runtime import terminal; terminal.prepare(); print('n1 \\xb7 n2 \\u2192 n3')"
    printed = subprocess.check_output([sys.executable, "-c", code], env=os.environ | latin_1, timeout=120)
    assert printed == b"n1 \xb7 n2 \\u2192 n3\n"


@pytest.mark.parametrize("environ", ASCII, ids=str)
@pytest.mark.slow
def test_a_command_works_with_a_non_ascii_directory_name(environ: dict[str, str], tmp_path: Path) -> None:
    done = run(f"dkv-harness --dir '{tmp_path}/Zoë' down", **environ)
    assert (done.returncode, done.stderr) == (0, "")
    assert "no cluster is running" in done.stdout
    assert f"{tmp_path}/Zo" in done.stdout


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "code"),
    [
        ("dkv-harness --help | true; exit ${PIPESTATUS[0]}", 0),
        ("dkv-harness down | true; exit ${PIPESTATUS[0]}", 0),
        ("dkv-harness down >&-", 0),
        ("dkv-harness status 2>&-", 1),
        ("dkv-harness down >/dev/full", 1),
        ("dkv-harness --help >/dev/full", 1),
    ],
)
def test_closed_or_failing_output_causes_no_traceback(command: str, code: int, tmp_path: Path) -> None:
    done = run(command, DKV_RUN_DIR=str(tmp_path))
    assert done.returncode == code, done.stderr
    assert len(done.stderr.splitlines()) == ("/dev/full" in command), done.stderr

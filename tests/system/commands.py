"""The commands of ``dkv`` as an operator types them, run in the test's process to spare their imports."""

from __future__ import annotations

import json
from typing import Any

from click.testing import CliRunner, Result

from dkv.cli.main import program


def dkv(*words: object, code: int = 0, stdin: bytes | None = None) -> Result:
    result = CliRunner().invoke(program, [str(word) for word in words], input=stdin, catch_exceptions=False)
    assert result.exit_code == code, result.output
    return result


def answer(*words: object) -> Any:
    return json.loads(dkv(*words, "-o", "json").stdout)

"""The commands of ``dkv`` as an operator types them, run in the test's process to spare their imports."""

import json
from typing import Any

from click.testing import CliRunner, Result

from dkv.cli.main import program

SMALL_FILE = "".join(json.dumps({"key": str(number), "val": "v" * 1000}) + "\n" for number in range(900))
"""The lines of an import that is just small enough to be one write."""


def dkv(*words: object, code: int = 0, stdin: bytes | None = None) -> Result:
    result = CliRunner().invoke(program, [str(word) for word in words], input=stdin, catch_exceptions=False)
    assert result.exit_code == code, result.output
    return result


def answer(*words: object) -> Any:
    return json.loads(dkv(*words, "-o", "json").stdout)

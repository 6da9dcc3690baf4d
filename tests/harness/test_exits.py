"""Exit codes of verbs that give verdicts: 1 only ever says that the system is wrong."""

import errno
from collections.abc import Callable

import pytest
from dkv_harness.errors import Refused, UsageError
from dkv_harness.exits import Results, ended


def failing(error: BaseException) -> Callable[[bool], int]:
    def work(_: bool) -> int:
        raise error

    return work


ENDS: dict[str, tuple[Callable[[bool], int], int]] = {
    "valid": (lambda _: 0, 0),
    "invalid": (lambda _: 1, 1),
    "unknown": (lambda _: 2, 2),
    "no cluster could be started": (failing(Refused("no")), 3),
    "a full disk": (failing(OSError(errno.ENOSPC, "No space left on device", "/x")), 3),
    "a defect": (failing(RuntimeError("rule 12")), 3),
    "wrong usage": (failing(UsageError("no such plan")), 64),
    "Ctrl-C": (failing(KeyboardInterrupt()), 130),
}


@pytest.mark.parametrize("as_json", [False, True])
@pytest.mark.parametrize(("work", "expected"), ENDS.values(), ids=ENDS)
def test_each_result_or_error_of_a_command_maps_to_its_exit_code(
    work: Callable[[bool], int], expected: int, as_json: bool
) -> None:
    with pytest.raises(SystemExit) as end:
        ended(work, as_json)
    assert end.value.code == expected


def test_a_failure_to_write_the_report_does_not_hide_the_exit_code_of_a_violation(
    capsys: pytest.CaptureFixture[str],
) -> None:
    results = Results()
    assert [results.code(verdict) for verdict in (0, 1, 2)] == [0, 1, 2]
    with results.writing("the report"):
        raise OSError(errno.ENOSPC, "No space left on device", "/x")
    assert "the report could not be written: /x: no space is left" in capsys.readouterr().err
    assert [results.code(verdict) for verdict in (0, 1, 2)] == [3, 1, 3]

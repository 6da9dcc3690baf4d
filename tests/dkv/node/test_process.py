"""What a node asks of the operating system before it starts."""

import resource

import pytest

from dkv.node.process import allow_open_files

UNLIMITED = resource.RLIM_INFINITY


@pytest.mark.parametrize(
    ("soft", "hard", "system_max", "then"),
    [
        pytest.param(1024, 4096, 1 << 20, (4096, 4096), id="a shell's"),
        pytest.param(4096, 4096, 1 << 20, (4096, 4096), id="nothing more to have"),
        pytest.param(1024, UNLIMITED, 1 << 20, (1 << 20, 1 << 20), id="unlimited is more than Linux gives"),
        pytest.param(256, UNLIMITED, 10_240, (10_240, 10_240), id="and more than macOS gives"),
        pytest.param(1024, 1 << 30, 1 << 20, (1 << 20, 1 << 20), id="more than the system gives by now"),
        pytest.param(20_000, UNLIMITED, 10_240, (20_000, UNLIMITED), id="never less than there was"),
        pytest.param(UNLIMITED, UNLIMITED, 1 << 20, (UNLIMITED, UNLIMITED), id="no limit at all"),
    ],
)
def test_a_node_raises_its_open_file_limit_to_the_maximum_that_the_system_allows(
    monkeypatch: pytest.MonkeyPatch, soft: int, hard: int, system_max: int, then: tuple[int, int]
) -> None:
    limits = [(soft, hard)]

    def set_limits(_: int, wanted: tuple[int, int]) -> None:
        if any(limit == UNLIMITED or limit > system_max for limit in wanted):
            raise ValueError("not allowed to raise maximum limit")
        limits.append(wanted)

    monkeypatch.setattr(resource, "getrlimit", lambda _: limits[-1])
    monkeypatch.setattr(resource, "setrlimit", set_limits)
    allow_open_files()
    assert limits[-1] == then

"""The check of Locust's private parts, and that no other folder uses any."""

import re
from pathlib import Path

import pytest
from dkv_harness import load


@pytest.fixture
def parts(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setenv("LOCUST_SKIP_MONKEY_PATCH", "1")
    from dkv_harness.load.patches import parts

    return parts


@pytest.mark.parametrize(
    ("removed", "named"),
    [
        ("locust.log.unhandled_greenlet_exception", "unhandled_greenlet_exception"),
        ("locust.event.EventHook.__init__", "EventHook._handlers"),
        ("locust.dispatch.UsersDispatcher", "UsersDispatcher"),
    ],
)
@pytest.mark.slow
def test_a_missing_locust_internal_ends_the_program_and_names_the_supported_versions(
    parts, monkeypatch, removed: str, named: str
) -> None:
    from dkv_harness.load.run import install

    assert [*parts.missing()] == []
    monkeypatch.delattr(removed)
    with pytest.raises(SystemExit, match=f"{named}, so .* Locust {parts.TESTED} works"):
        install.__wrapped__()


def test_the_minimum_locust_version_matches_pyproject_toml(parts) -> None:
    assert f'"locust>={parts.TESTED},' in (Path(__file__).parents[3] / "pyproject.toml").read_text()


def test_only_the_patches_package_uses_private_attributes_of_locust() -> None:
    """``_ask`` belongs to dkv's own client."""
    private = re.compile(r"(?<!self)(?<!super\(\))\._(?!_|replace|make|ask\b)\w+|unhandled_greenlet_exception")
    folders = {
        path.parent.name
        for path in Path(load.__file__).parent.rglob("*.py")
        if path.name != "ledger.py" and private.search(path.read_text())
    }
    assert folders == {"patches"}

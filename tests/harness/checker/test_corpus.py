"""The checker agrees with Porcupine on public histories."""

from __future__ import annotations

import pytest
from dkv_harness.cli import checking
from dkv_harness.history import files
from dkv_harness.history.operations import pair

from tests.harness.checker.corpus import CORPUS, MISSING, known_verdicts

VERDICTS = known_verdicts()
pytestmark = pytest.mark.skipif(not CORPUS.exists(), reason=MISSING)


def test_it_is_whole() -> None:
    assert len(VERDICTS) == 56
    assert {verdict for _, verdict in VERDICTS.values()} == {"linearizable", "NOT"}


@pytest.mark.parametrize("name", VERDICTS)
def test_verdict(name: str) -> None:
    operations, expected = VERDICTS[name]
    assert len(pair(files.read(CORPUS / name).events)) == operations
    verdict = checking.check_file(CORPUS / name)
    assert checking.exit_code([verdict]) == {"linearizable": 0, "NOT": 1}[expected]
    for explanation in verdict.explanations:
        assert 0 < len(explanation.operations) <= 8
        assert explanation.sentence

"""The checker agrees with Porcupine on public histories."""

import pytest
from dkv_harness.cli import checking
from dkv_harness.history import files
from dkv_harness.history.operations import pair

from tests.harness.checker.corpus import CORPUS, IS_LINEARIZABLE, MISSING

pytestmark = pytest.mark.skipif(not CORPUS.exists(), reason=MISSING)


@pytest.mark.parametrize("name", IS_LINEARIZABLE)
def test_the_verdict_on_each_public_history_agrees_with_porcupine(name: str) -> None:
    assert len(pair(files.read(CORPUS / name).events)) == (CORPUS / name).read_text().count(":invoke")
    verdict = checking.check_file(CORPUS / name)
    assert checking.exit_code([verdict]) == (0 if IS_LINEARIZABLE[name] else 1)
    for explanation in verdict.explanations:
        assert 0 < len(explanation.operations) <= 8
        assert explanation.sentence

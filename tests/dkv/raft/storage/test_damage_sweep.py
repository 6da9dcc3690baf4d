"""No damage to one file of a data directory is a silent loss. ``python -m tests.sim.sweep`` flips more bits."""

from collections import defaultdict

import pytest

from tests.sim.sweep import FAILED, FOREIGN, HARMLESS, MENDED, REFUSED, sweep

FLIPS = 23
"""One in so many. A prime, so that other bytes of each block's head have their turn."""

OUTCOMES = {
    "checkpoint": {HARMLESS, MENDED},
    "join.json": {HARMLESS, REFUSED},
    "journal": {HARMLESS, MENDED, REFUSED},
    "keyring.json": {HARMLESS, REFUSED},
    "lock": {HARMLESS},
    "log.db": {HARMLESS},
    "members.json": {HARMLESS},
    "ports.json": {HARMLESS},
    "segment": {HARMLESS, MENDED, REFUSED},
    "serf.snapshot": {HARMLESS},
    "whole log": {MENDED},
}


@pytest.mark.slow
def test_damage_to_any_block_of_a_data_file_never_causes_silent_data_loss(tmp_path):
    results = []
    for moment, file in (("roll", ""), ("append", "journal"), ("vote", "journal")):  # The other files are the same.
        (tmp_path / moment).mkdir()
        results += sweep(tmp_path / moment, moment=moment, file=file, flips=FLIPS)
    assert [result.told for result in results if result.outcome == FAILED] == []
    outcomes = defaultdict(set)
    for result in results:
        outcomes[result.kind].add(result.outcome)
    assert outcomes == OUTCOMES
    costly = {result.way for result in results if (result.kind, result.outcome) == ("journal", MENDED)}
    assert costly == {"cut", "missing", "both copies", "earlier generation", "run of zeros"}, "one block is harmless"
    of_log = [result for result in results if result.kind in ("journal", "segment")]
    assert {result.outcome for result in of_log if result.way == FOREIGN} == {REFUSED}
    assert {result.way for result in of_log if result.outcome == REFUSED} == {FOREIGN}

"""Renewals of certificates in whole runs of the fake system, in virtual time."""

from dataclasses import dataclass, replace
from pathlib import Path

import pytest

from tests.harness.chaos.runs import executed, planned


@dataclass
class FakeCertificates:
    behind: list[str]
    renewals: int = 0

    async def renew_certificates(self) -> None:
        self.renewals += 1

    async def with_old_certificates(self) -> list[str]:
        return self.behind


@pytest.mark.slow
@pytest.mark.parametrize(("behind", "words"), [([], "nothing wrong"), (["n2"], "n2 did not show the new certificate")])
def test_a_run_checks_that_every_node_loads_its_renewed_certificate(
    tmp_path: Path, behind: list[str], words: str
) -> None:
    certificates, pair = FakeCertificates(behind), planned(1, "", duration_s=30.0, rate=5.0)
    verdict = executed(tmp_path, pair, target=lambda system: replace(system.target(), certificates=certificates))
    assert words in verdict.sentence
    assert certificates.renewals == 3

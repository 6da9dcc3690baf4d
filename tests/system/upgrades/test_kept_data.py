"""What earlier versions wrote opens, whole: see ``kept_data``."""

import json
import re

import pytest

from dkv.client import Client
from dkv.kv.features import USUAL
from tests.system.kept_data import KEPT, NEWEST, NEWEST_SHARDED, found, history, node, post, unpack
from tests.waiting import eventually

pytestmark = pytest.mark.slow
ARCHIVES = sorted(KEPT.glob("*.tar.xz"))


@pytest.mark.parametrize("archive", ARCHIVES, ids=lambda path: path.name)
def test_data_written_by_earlier_versions_is_complete_before_and_after_migration(archive, tmp_path):
    unpack(archive, tmp_path)
    want = json.loads((tmp_path / "want.json").read_text())
    assert len(want["keys"]) >= 8
    written_level = int(re.findall(r"\d+", archive.name)[0])
    for _ in ("as it was kept", "as it was migrated"):
        with node(tmp_path) as (rest, _), Client(rest, timeout=60.0) as client:
            assert found(client) == want["keys"]
            holders = {name: client.lock_state(name).holder for name in want["locks"]}
            assert {name: holder and holder.token for name, holder in holders.items()} == want["locks"]
            assert all(holder.revoked == name.startswith("revoked") for name, holder in holders.items())
            eventually(lambda: client.status()["feature_level"], max(written_level, USUAL))
            assert history(client) == want.get("history", [[], []])  # From level 8 on.
            for batch in want.get("batches", ()):  # From level 6 on.
                assert post(rest, batch["body"], batch["headers"])[0] == batch["answer"]
            eventually((tmp_path / "n1" / "journal").exists, True)


def test_the_test_archives_include_the_data_format_of_the_current_version():
    assert NEWEST in ARCHIVES, "python -m tests.system.kept_data makes it"
    assert NEWEST_SHARDED in ARCHIVES, "python -m tests.system.kept_data --sharded makes it"

"""The largest value passes every way in and out, also where JSON makes it six times as long."""

import pytest

from dkv.client import AsyncClient, Client, Get, Set
from dkv.kv.commands import KEY_BYTES_MAX, VALUE_BYTES_MOST
from tests.system.commands import dkv
from tests.system.processes import cluster

pytestmark = pytest.mark.slow

KEY, VALUE = "\x01" * KEY_BYTES_MAX, "\0" * VALUE_BYTES_MOST


@pytest.mark.asyncio
async def test_a_maximum_size_value_full_of_null_bytes_survives_reads_export_and_import(start, tmp_path):
    flags = ("--value-bytes-max", str(VALUE_BYTES_MOST), "--on-follower", "forward")
    follower = cluster(lambda name, *more, **options: start(name, *flags, *more, **options), 2)[1].ready["rest"]
    reach = ("--nodes", follower, "--timeout", 60)
    async with AsyncClient(follower, timeout=60) as other, other.watch() as awaited:
        with Client(follower, timeout=60) as client, client.watch() as events:
            client.set(KEY, VALUE)
            read = [client.get(KEY), next(iter(client.scan())).value, next(events).val, (await anext(awaited)).val]
            read.append(client.txn().then(Set("copy", VALUE), Get(KEY)).commit().answers[1].val)
            (tmp_path / "export").write_text(dkv("export", *reach).stdout)
            client.delete(KEY)
            dkv("import", tmp_path / "export", *reach)
            read.append(client.get(KEY))
    assert [each == VALUE for each in read] == [True] * 6

"""The store before it is opened, while it is open, and after it was closed."""

import pytest

from dkv.errors import NotReady
from dkv.protocol.levels import Level
from dkv.store.store import NotReadyStore, Store


async def refuses(store, why):
    keys = store.keys
    for request in (keys.write([], deadline=0), keys.read([], Level.NONE, deadline=0), keys.scan(None, deadline=0)):
        with pytest.raises(NotReady, match=why):
            await request
    for begin in (
        lambda: keys.begin_write([], None, deadline=0),
        lambda: keys.begin_read([], Level.NONE, None),
        store.check_open,
    ):
        with pytest.raises(NotReady, match=why):
            begin()


@pytest.mark.asyncio
async def test_a_store_serves_requests_only_after_it_is_opened_and_before_it_is_closed(inside):
    store = Store(NotReadyStore("n1"))
    assert (store.keys.view().leader, store.keys.cluster) == (None, "")
    await refuses(store, "still starting")
    store.open(inside.store)
    store.check_open()
    assert (await store.keys.read(["a"], Level.NONE, deadline=inside.soon())).rows == [None]
    store.close("This node is damaged.")
    store.open(inside.store)  # as when the cluster is sharded just then
    await refuses(store, "is damaged")
    assert store.keys.system() is inside.store.system(), "its tokens still count"
    assert (store.keys.view(), store.keys.cluster) == (inside.store.view(), "c1")

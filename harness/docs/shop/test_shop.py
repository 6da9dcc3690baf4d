"""A chaos test of the shop: ``pytest test_shop.py``."""

import requests


def test_carts_survive_faults(dkv_cluster):
    cluster = dkv_cluster(setup="testbed.toml", faults="kill,partition", time_s=10)
    cart = cluster.service("shop").url + "/cart/0"
    items = ["tea"]
    while cluster.tormented:
        assert requests.get(cart).json() == {"items": items}
        items.append("cake")
        requests.put(cart, json=items).raise_for_status()

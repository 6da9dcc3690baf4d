"""An ordinary locustfile for the shop in ``app.py``. One import gives it dkv's events."""

import random

import dkv_harness.load.dkv_users  # noqa: F401 - adds the --dkv-… flags
from locust import HttpUser, between, task


class Shopper(HttpUser):
    wait_time = between(0.2, 0.6)

    @task(3)
    def look(self) -> None:
        self.client.get(f"/cart/{random.randrange(100)}", name="look")

    @task
    def buy(self) -> None:
        self.client.put(f"/cart/{random.randrange(100)}", json=["tea"], name="buy")

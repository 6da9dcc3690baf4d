"""An ordinary Locust user that posts dkv's JSON itself: ``locust -f loadtests/kv_json.py``.

It talks to the node of ``--host``, or else to the cluster's first, and follows redirects to the leader.
"""

import random

import dkv_harness.load.dkv_users  # noqa: F401 - adds the --dkv-… flags
from locust import FastHttpUser, constant, task


class JsonUser(FastHttpUser):
    only_by_name_or_file = "kv_json.py"
    wait_time = constant(0.02)

    @task(3)
    def read(self) -> None:
        command = {"cmd": "get", "key": f"load:{random.randrange(1000)}"}
        with self.client.post("/", json=command, name="kv:get", catch_response=True) as response:
            if response.status_code == 404:  # Nobody has written the key yet.
                response.success()

    @task
    def write(self) -> None:
        command = {"cmd": "set", "key": f"load:{random.randrange(1000)}", "val": "hello"}
        self.client.post("/", json=command, name="kv:set")

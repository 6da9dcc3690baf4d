"""An ordinary Locust user that posts dkv's JSON itself: ``locust -f loadtests/kv_json.py``.

It talks to the node of ``--host``, or else to the cluster's first, and follows redirects to the leader.
"""

import random

import dkv_harness.load.dkv_users  # noqa: F401 - adds the --dkv-… flags
from dkv_harness.load.run import run_of
from locust import FastHttpUser, constant, task
from locust.env import Environment


class JsonUser(FastHttpUser):
    only_by_name_or_file = "kv_json.py"
    needs_dkv = True
    wait_time = constant(0.02)
    path = "/"

    def __init__(self, environment: Environment) -> None:
        """Use the cluster's access token and certificate authority, but only if the host is one of the
        cluster's nodes.
        """
        cluster = run_of(environment).cluster
        access = cluster.access
        urls = [f"{access.scheme}://{address}" for address in cluster.addresses]
        if self.host is None or self.host.rstrip("/") in urls:
            if access.token:
                self.default_headers = access.headers
                self.path = "/?forward=1"  # Locust's client would drop the token at a redirect.
            if access.tls:
                self.insecure = False
                self.ssl_context_factory = lambda **_: access.tls
        super().__init__(environment)

    @task(3)
    def read(self) -> None:
        command = {"cmd": "get", "key": f"load:{random.randrange(1000)}"}
        with self.client.post(self.path, json=command, name="kv:get", catch_response=True) as response:
            if response.status_code == 404:  # Nobody has written the key yet.
                response.success()

    @task
    def write(self) -> None:
        command = {"cmd": "set", "key": f"load:{random.randrange(1000)}", "val": "hello"}
        self.client.post(self.path, json=command, name="kv:set")

"""Long requests end behind the manual's HAProxy and nginx as they do at a node, with TLS as in the manual's
dkv.toml."""

import http.client
import json
import re
import signal
import time
import tomllib
from contextlib import ExitStack, closing
from urllib.parse import urlsplit

import pytest

from dkv.api.admission.limits import AFTER_WAIT_S, TIMEOUT_S_MAX
from dkv.api.routes.waits import WAIT_S_MAX
from tests.pki import Pki
from tests.system import haproxy, nginx
from tests.system.processes import PATIENCE_S
from tests.waiting import eventually

pytestmark = pytest.mark.slow

TIMEOUTS = re.compile(r"(timeout server|timeout client|proxy_read_timeout) (\d+)([sm])\b")
SHORT_S = 3
KINDS = {
    "key": ("GET", "/v1/wait/{name}?timeout={wait_s}"),
    "lock": ("PUT", "/v1/locks/{name}?id=second&ttl=600&wait={wait_s}"),
    "watch": ("GET", "/v1/watch?key={name}"),
}


def hurried(text):
    """The timeouts of seconds become ``SHORT_S``, and those of minutes stay. Checks fail sooner."""
    text = TIMEOUTS.sub(lambda found: found[0] if found[3] == "m" else f"{found[1]} {SHORT_S}s", text)
    return text.replace("fall 4", "fall 2").replace("timeout check 4s", "timeout check 2s")


class Proxied:
    def __init__(self, stack, node, url, pki):
        self.stack, self.node, self.url, self.pki = stack, node, urlsplit(url), pki

    def send(self, method, target, body=None):
        connection = http.client.HTTPSConnection(self.url.netloc, timeout=PATIENCE_S, context=self.pki.trusting())
        self.stack.enter_context(closing(connection)).request(method, self.url.path + target, body)
        return connection

    def reply(self, connection):
        return self.stack.enter_context(connection.getresponse())

    def ask(self, method, target, body=None):
        with closing(self.send(method, target, body)) as connection:
            return json.load(self.reply(connection))

    def begin(self, name, wait_s=50):
        """Return an open connection for each kind, and for the watch its reply."""
        assert "token" in self.ask("PUT", f"/v1/locks/{name}?id=first&ttl=600")
        key, lock, watch = (self.send(verb, path.format(name=name, wait_s=wait_s)) for verb, path in KINDS.values())
        eventually(lambda: self.ask("GET", f"/v1/locks/{name}")["waiting"], 1)
        return key, lock, self.reply(watch)


@pytest.fixture(params=[haproxy, nginx], ids=["haproxy", "nginx"])
def behind(request, start, tmp_path):
    def begin(edit=str):
        pki, settings = Pki(tmp_path / "pki"), tomllib.loads(haproxy.EXAMPLE.with_name("dkv.toml").read_text())
        node = start("n1", "--on-follower", "forward", "--plain-http", settings["plain_http"], *pki.flags("n1"))
        nodes = [node.ready["rest"]] * 3
        if request.param is haproxy:
            proxy = haproxy.haproxy(tmp_path, nodes, pki, edit)
        else:
            proxy = nginx.nginx(tmp_path, nodes, pki, "/dkv", edit, has_secured_nodes=True)
        return Proxied(stack, node, stack.enter_context(proxy), pki)

    if request.param.PROGRAM is None:
        pytest.skip("needs HAProxy and nginx (Debian: haproxy, nginx-light)")
    begin.checks_nodes = request.param is haproxy
    with ExitStack() as stack:
        yield begin


def first_event(watch):
    return next(json.loads(line[5:]) for line in watch if line.startswith(b"data:"))


def answer_comes(proxied):
    key, lock, watch = proxied.begin("answered")
    proxied.ask("PUT", "/v1/kv/answered?raw", "v")
    proxied.ask("DELETE", "/v1/locks/answered?id=first")
    assert (proxied.reply(key).status, proxied.reply(lock).status, first_event(watch)["val"]) == (200, 200, "v")


def time_is_over(proxied):
    waits = proxied.begin("late", wait_s=1)[:2]
    assert [json.load(proxied.reply(each))["code"] for each in waits] == ["WAIT_TIMEOUT", "LOCKED"]


def caller_hangs_up(proxied):
    def ended():
        metrics = proxied.reply(proxied.send("GET", "/metrics")).read().decode()
        return sum(map(float, re.findall(r'requests_total(?=.*/v1/(?:wait|locks)/)(?=.*"40[09]").* (\S+)', metrics)))

    before = ended()
    for each in proxied.begin("left", wait_s=60)[:2]:
        each.close()
    eventually(ended, before + 2)
    proxied.ask("DELETE", "/v1/locks/left?id=first")
    eventually(lambda: proxied.ask("GET", "/v1/locks/left")["holder"], None)


def node_stops(proxied):
    key, lock, watch = proxied.begin("stopped")
    assert proxied.node.end() == 0
    errors = [json.load(proxied.reply(key)), json.load(proxied.reply(lock)), first_event(watch)]
    assert [(each["code"], each["retryable"]) for each in errors] == [("SHUTTING_DOWN", True)] * 3


def test_long_requests_behind_a_proxy_end_the_same_way_as_without_a_proxy(behind):
    proxied = behind()
    for ending in (answer_comes, time_is_over, caller_hangs_up, node_stops):
        ending(proxied)


def test_wait_requests_outlast_the_short_proxy_timeout_for_ordinary_requests(behind):
    proxied = behind(hurried)
    answered, frozen = (proxied.send("GET", f"/v1/wait/{key}?timeout=1h") for key in "ab")
    time.sleep(SHORT_S + 0.5)
    proxied.ask("PUT", "/v1/kv/a?raw", "v")
    assert proxied.reply(answered).status == 200
    proxied.node.child.send_signal(signal.SIGSTOP)
    assert proxied.reply(proxied.send("GET", "/v1/kv/a")).status in (503, 504)
    if behind.checks_nodes:
        assert proxied.reply(frozen).status == 502


@pytest.mark.parametrize("example", [haproxy.EXAMPLE, nginx.EXAMPLE], ids=lambda path: path.name)
def test_the_proxy_timeouts_in_the_examples_exceed_the_longest_waits(example):
    found = {int(count) * {"s": 1, "m": 60}[unit] for _, count, unit in TIMEOUTS.findall(example.read_text())}
    *_, for_locks, for_keys = sorted(found)
    assert TIMEOUT_S_MAX + AFTER_WAIT_S < for_locks < WAIT_S_MAX + AFTER_WAIT_S < for_keys

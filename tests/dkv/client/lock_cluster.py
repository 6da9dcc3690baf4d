"""A cluster for tests of lock objects, without sockets or real time."""

from urllib.parse import parse_qsl, urlsplit

from dkv.client.locking.locks import GrantReply

TTL_S = 10.0


class Cluster:
    """Stands for the nodes, the clock and the renewals. It grants every request, and notes the released tokens."""

    def __init__(self):
        self.now = 0.0
        self.ids = []
        self.released = []
        self.leases = set()
        self.add = self.leases.add
        self.discard = self.leases.discard

    def run(self, call, timeout_s):
        id = dict(parse_qsl(urlsplit(call.request.path).query))["id"]
        if call.request.method == "DELETE":
            self.released.append(self.ids.index(id) + 1)
            return True
        self.ids.append(id)
        return GrantReply(len(self.ids), TTL_S, 0.0)

    async def run_async(self, call, timeout_s):
        return self.run(call, timeout_s)

    def expire(self):
        self.now += TTL_S
        if self.leases:
            self.leases.pop().report_loss()

"""A model of the one key that an ephemeral key's calls act on."""

import json

from dkv.client import CasMismatch, DkvError, NoLeader, UnknownOutcome
from dkv.client.requests.protocol import ABSENT
from dkv.client.requests.protocol import Answer as Told


class Key:
    """One key under a table of ids. ``owner`` is None while it is missing."""

    def __init__(self, rng):
        self.rng, self.owner, self.revision, self.answered, self.is_flaky = rng, None, 0, {}, False
        self.is_taken, self.value, self.meanwhile = False, None, lambda: None

    def run(self, call, timeout_s):
        command, fate = json.loads(call.request.body), self.rng.randrange(6) if self.is_flaky else 0
        command.setdefault("id", len(self.answered))
        if fate == 1:
            raise NoLeader("None.")
        if fate != 2 and command["id"] not in self.answered:
            self.answered[command["id"]] = self.apply(command)
        self.meanwhile()
        if fate in (2, 3):
            raise UnknownOutcome("Lost.")
        if isinstance(answer := self.answered[command["id"]], DkvError):
            raise answer
        return answer

    def apply(self, command):
        revision = self.revision if self.owner else 0
        if command.get("cas", revision) != revision:
            error = CasMismatch("No.")
            error.details["revision"] = revision
            return error
        assert self.owner != "other", "another program's key was touched"
        if command["cmd"] == "renew":
            return Told(None, revision) if self.owner else ABSENT
        self.owner, self.revision = "me" if command["cmd"] == "set" else None, self.revision + 1
        self.value = command.get("val")
        return Told(None, self.revision)

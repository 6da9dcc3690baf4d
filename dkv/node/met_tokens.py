"""What a node remembers of the access tokens that it has met in its token file. Pure.

A revocation removes a token from the replicated state, and the token may look like a root token. So the node keeps the
hashes in a file of its own. Each token has one line, so that damage to one spares the rest:

    HASH NAME              a limited token: it was found without admin rights, or revoked
    admin:HASH:INDEX NAME  an admin's token, which the state had at that log index

dkv 0.18 takes the first word of each line for a hash, so it keeps the second kind of line, but ignores it.
"""

import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import Final, NamedTuple

_ADMIN: Final = re.compile(r"admin:(\w+):(\d{1,20})")


class Stored(NamedTuple):
    """An access token, as the cluster's state has it at ``log_index``."""

    name: str
    is_admin: bool
    log_index: int


@dataclass(frozen=True, slots=True)
class MetTokens:
    """The names of the ``limited`` tokens, and the tokens of ``admins``, each keyed by the token's hash."""

    limited: Mapping[str, str] = field(default_factory=dict)
    admins: Mapping[str, Stored] = field(default_factory=dict)

    def after_meeting(self, found: Mapping[str, Stored]) -> MetTokens:
        """Add the tokens that were ``found`` in the state or in the log. A limited token stays limited."""
        limited = {digest: token.name for digest, token in found.items() if not token.is_admin} | dict(self.limited)
        admins = {digest: token for digest, token in {**found, **self.admins}.items() if digest not in limited}
        return MetTokens(limited, admins)

    def after_revocations(self, stored: Collection[str], index: int) -> MetTokens:
        """Limit the admins' tokens that are missing from the hashes that are ``stored`` at the log index ``index``.

        After a restart, the state may be older than a token. That token is missing too, but is not revoked.
        """
        revoked = {
            digest: Stored(token.name, is_admin=False, log_index=index)
            for digest, token in self.admins.items()
            if digest not in stored and token.log_index <= index
        }
        return self.after_meeting(revoked)

    def name_of(self, digest: str) -> str:
        """Return the name of the token with this hash, or its fingerprint if the name is unknown."""
        if digest in self.admins:
            return self.admins[digest].name
        return self.limited.get(digest, f"with the fingerprint {digest[:8]}")

    def encode(self) -> bytes:
        lines = [f"{digest} {name}\n" for digest, name in self.limited.items()]
        lines += [f"admin:{digest}:{token.log_index} {token.name}\n" for digest, token in self.admins.items()]
        return "".join(lines).encode()

    @staticmethod
    def decode(content: bytes) -> MetTokens:
        limited: dict[str, str] = {}
        admins: dict[str, Stored] = {}
        for line in content.decode("ascii", "replace").splitlines():
            word, _, name = line.partition(" ")
            if admin := _ADMIN.fullmatch(word):
                admins[admin[1]] = Stored(name, is_admin=True, log_index=int(admin[2]))
            else:
                limited[word] = name
        return MetTokens(limited).after_meeting(admins)

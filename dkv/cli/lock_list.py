"""``dkv locks``: shows who holds which lock, and who waits for it."""

from typing import Any, Final

import click

from dkv.cli.commands import (
    Amount,
    Options,
    client_command,
    level_option,
    print_json,
    print_line,
    table_text,
    write_text,
)
from dkv.client.locking.locks import HeldLock
from dkv.client.requests.arguments import ReadLevel
from dkv.notation import quoted

WAITERS_MAX: Final = 5
"""How many of a lock's waiters the table names. JSON has the others."""


@client_command("locks")
@click.argument("prefix", default="")
@level_option
def locks_command(options: Options, prefix: str, level: ReadLevel) -> None:
    """List the held locks whose names begin with PREFIX, and their waiters.

    Holders and waiters are shown by their labels, which are HOST:PID unless they chose one. The waiters are in the
    order of their turns. token is the holder's fencing token, and left its time until the lock expires.

    \b
    Examples:
      dkv locks
      dkv locks jobs/ -o json
    """
    with options.client(level) as client:
        locks = client.locks(prefix)
    if options.json:
        print_json(locks)
    elif locks:
        write_text(table_text(map(_row, locks), color=options.color, shortened=("lock", "holder", "waiters")))
    else:
        print_line(f"No lock that begins with {quoted(prefix)} is held." if prefix else "No lock is held.")


def _row(lock: HeldLock) -> dict[str, Any]:
    holder = lock.holder
    labels = [label or "(no label)" for label in lock.waiters[:WAITERS_MAX]]
    if labels and lock.waiting > len(labels):
        labels.append("…")
    return {
        "lock": lock.name,
        "holder": ("(revoked) " if holder.revoked else "") + (holder.label or "(no label)"),
        "token": holder.token,
        "left": Amount(f"{holder.ttl:.1f} s"),
        "waiting": lock.waiting,
        "waiters": ", ".join(labels) or "-",
    }

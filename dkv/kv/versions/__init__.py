"""The history of kept keys: what each write under a kept prefix has replaced, who sent it, and when.

A *version* describes one change of one key (``stored``). It is a hidden row with a time to live, in the key's own slot
(``names``). So checkpoints, digests, backups and moves of slots treat it like any other row.

The state machine does not read the ``rules``. The node that receives a write looks them up, and adds a ``Note`` to the
command (``notes``). Only a command with a note is recorded (``recording``), so other commands cost nothing extra.

The module ``dkv.kv.history`` is unrelated: it has the recent changes of all keys, for watches.
"""

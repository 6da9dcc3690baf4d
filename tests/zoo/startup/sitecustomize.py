"""Python imports this at its start, since a score puts this folder on ``PYTHONPATH``. It mutates nodes and clients.

``--node-command`` would miss the node that restores a backup. A sound one refuses the log of a mutated state machine,
so ``chaos`` would seem to find mutants whose answers it had accepted.
"""

import os
import sys

if sys.orig_argv[1:4] == ["-m", "dkv", "serve"]:
    from tests.zoo import node

    node.carry(os.environ[node.SCORE_FOLDER])
elif {"dkv_harness", "chaos"} <= set(sys.orig_argv):
    from tests.zoo import node

    node.apply_carried(os.environ[node.SCORE_FOLDER])

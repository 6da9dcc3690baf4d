"""Starts child processes that exit with their parent: nodes, the ``dkv`` command, and the testbed's own workers."""

"""Starts programs as child processes that end with their parent: nodes, dkv's command, and the testbed's own."""

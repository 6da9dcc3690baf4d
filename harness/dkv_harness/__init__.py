"""The testbed: it starts clusters of real processes, injects faults, and checks what the clients saw."""

from dkv_harness import released_names

released_names.install()

"""The testbed: it starts clusters of real processes, injects faults, and checks what the clients saw."""

"""The parts of load generators that floods and benchmarks share. They know addresses, and nothing of a cluster."""

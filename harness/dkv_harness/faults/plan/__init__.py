"""The plan of a chaos run: every fault and every operation with its time, drawn from a seed. No I/O."""

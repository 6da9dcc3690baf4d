"""The workloads: how each operation of a plan is run with a system's client, and recorded in the history."""

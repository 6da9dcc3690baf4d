"""A process's access to its machine: clock, files, logs, metrics, memory and TLS."""

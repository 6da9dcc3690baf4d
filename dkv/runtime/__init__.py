"""What a process needs of its machine: clock, files, logs, metrics, memory, TLS."""

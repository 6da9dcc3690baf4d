"""The protocol of Serf's RPC port, which the ``serf`` command uses. This package does no I/O."""

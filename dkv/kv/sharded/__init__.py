"""What sharding adds to the state machine: ownership of slots, two-phase commit, migration of slots."""

"""What a client holds for a time and renews: locks, elections and ephemeral keys."""

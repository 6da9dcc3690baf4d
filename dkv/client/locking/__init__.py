"""The things that a client holds for a limited time and keeps renewing: locks, elections and ephemeral keys."""

"""Validates a client's arguments, builds its requests, and parses the replies. Nothing here does I/O."""

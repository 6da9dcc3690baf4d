"""Watches: their state machine, and the blocking and the asynchronous iterator that drive it."""

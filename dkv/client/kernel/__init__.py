"""Decides for each call which node to ask, when to retry, and how the call ends. Nothing here does I/O."""

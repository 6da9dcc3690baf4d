"""Decides for each call which node is asked, when again, and how the call ends. Nothing here does I/O."""

"""Forwards requests to other nodes, and retries them across a change of leader."""

"""Requests that this node sends on to another node, and sees through a change of leader."""

"""The clients that workloads use.

They are dkv's own client, raw HTTP clients that deliberately misbehave ("rough callers"), and clients over any
adapter's connections.
"""

"""Cluster membership: node identities, discovery by gossip, joining and leaving, and rejoining after lost data.

The *directory* is the replicated list of members and their addresses, with one system row per member. It is not the
data directory on disk.
"""

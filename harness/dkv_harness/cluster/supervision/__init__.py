"""The supervisor, which is the parent process of a cluster's nodes, and its client."""

"""A FUSE file system over a node's data directory, which injects disk faults into programs without fault hooks."""

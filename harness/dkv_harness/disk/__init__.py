"""A FUSE file system over a node's data directory, which gives disk faults to programs that have no hooks for them."""

"""What a cluster consists of: its options, groups, ports and nodes, and the run directory that keeps them."""

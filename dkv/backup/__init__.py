"""Takes a backup of a running cluster, restores one, and recovers from a lost majority."""

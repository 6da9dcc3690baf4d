"""Damages the files of a stopped node, and tracks which nodes have not yet repaired theirs."""

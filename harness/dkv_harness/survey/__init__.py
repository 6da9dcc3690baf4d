"""A snapshot of a cluster's status (``Survey``), and its formatting as text and JSON. Nothing here does I/O."""

"""Where slots and replicas are, and where they should go next. Nothing here does input or output."""

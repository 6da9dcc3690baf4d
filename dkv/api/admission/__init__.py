"""Which requests a node takes on, and when: its limits, and the queue of large requests."""

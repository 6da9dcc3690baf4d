"""What defines a command or a fault of the testbed, and the definitions of the simple faults. No I/O."""

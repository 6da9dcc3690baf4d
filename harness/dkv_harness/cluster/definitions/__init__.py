"""The classes that describe the testbed's commands and faults, and the definitions of the simple faults. No I/O."""

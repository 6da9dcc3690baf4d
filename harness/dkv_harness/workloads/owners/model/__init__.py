"""What the manual says that an owner's writes, reads and watches must show. No I/O, and none of the node's code."""

"""The proxy between users' applications and the nodes, in which the faults of those links act."""

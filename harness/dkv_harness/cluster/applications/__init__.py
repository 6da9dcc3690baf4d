"""A proxy between users' applications and the nodes, which injects faults into their connections."""

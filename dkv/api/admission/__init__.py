"""Admission control: a node's request limits, and the queues in which large requests wait."""

"""Decides when a node hands over the leadership of a Raft group, and to which node.

``dkv.raft`` only implements the transfer itself. The module ``wiring`` gives an overview of this package. The rule that
ranks possible successors is in ``dkv.placement.successor``, because the planner of a sharded cluster uses it too.
"""

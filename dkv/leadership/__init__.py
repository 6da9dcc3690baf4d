"""When a node gives up a leadership, and to whom. ``dkv.raft`` has only the mechanism of a transfer.

``wiring`` has the map of this folder. The rule that ranks the successors is ``dkv.placement.successor``, because the
planner of a sharded cluster uses it too.
"""

"""The placement of slots in groups and of replicas on nodes, and the planner that changes it. No input or output.

A *slot* is a hash class of keys, and the unit that moves between Raft groups. The *home* group is group 1
(``dkv.slots.HOME``). Every node votes in it, and it stores the placement table (``table``).
"""

"""Which Raft group owns which keys, which nodes hold each group, and the planner that changes this. Does no I/O.

A *slot* is a hash class of keys, and the unit that moves between Raft groups. The *home* group is group 1
(``dkv.slots.HOME``). Every node votes in it, and it stores the placement table (``table``).
"""

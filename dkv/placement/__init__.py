"""The placement of slots in groups and of replicas on nodes, and the planner that changes it. No input or output.

The *home* group is group 1 (``dkv.slots.HOME``). Every node votes in it, and it stores the table of the placement.
"""

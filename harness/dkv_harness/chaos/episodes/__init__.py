"""Episodes interrupt Raft's own activities, and then require a minimal majority to serve while the faults stay.

An *episode* is a few *steps* (``faults.plan.steps``), after which everything is healed. A step has three parts:

1. It may start an *activity*, such as an election or a join, and stop it partway with a fault, called an *obstacle*
(``activities``).
2. It chooses a minimal *majority*, preferably of nodes that disagree (``majorities``). Every other node gets a fault.
3. That majority must serve reads and a write (``service``).

Each part ends when the cluster has responded, and not after a fixed time. ``runner`` drives the parts.
"""

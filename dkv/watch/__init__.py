"""The server's side of watches: streams of changes, from one Raft group or from many.

A watch resumes from the cursor in its last event (``dkv.store.cursors``). ``feed`` turns that cursor into offsets in
the groups' histories (``dkv.kv.history``), in a sharded cluster with ``sharded_feed`` and ``resume``.
``history_search`` asks other nodes if this one's history is too short. ``merge`` reads on from the offsets, and
``watchers`` writes to the connections. The client's side is ``dkv.client.watching``.

The *home* group is group 1, of which every node has a replica. A *beat* is one tick of the watchers' timer.
"""

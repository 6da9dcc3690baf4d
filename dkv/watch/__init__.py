"""Streams of changes, of one Raft group or of many.

A watch resumes from the cursor in its last event (``dkv.store.cursors``). ``feed`` turns that cursor into offsets in
the groups' histories, in a sharded cluster with ``sharded_feed`` and ``resume``; ``history_search`` looks at other
nodes if this one's history is too short. ``merge`` reads on from the offsets, and ``watchers`` writes to the
connections. The client's side is ``dkv.client.watching``.
"""

"""The server's side of watches: streams of changes, from one Raft group or from many.

Each group keeps its newest changes in a *history* (``dkv.kv.history``). Each event carries a *token*, an encoded cursor
(``dkv.store.cursors``) from which the watch can resume.

- ``feed`` turns a token into a position in each history; in a sharded cluster it uses ``sharded_feed`` and ``resume``.
- ``history_search`` asks other nodes if this node's history does not go back far enough.
- ``mirrors`` copies the histories of other groups to this node, from the replicas that ``pull_source`` chooses.
- ``merge`` reads all histories as one stream.
- ``watchers`` writes the changes to the connections, and ``contact`` detects that the node is cut off.
- ``chunk_cache`` lets watchers that resume from the same token share the encoding of their events.
- ``pings`` schedules the frequent signs of life that the Python clients ask for.

The client's side is ``dkv.client.watches``. The *home* group is group 1, of which every node has a replica. A
*beat* is one tick of the watchers' timer.
"""

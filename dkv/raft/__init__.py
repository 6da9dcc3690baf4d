"""Raft on this node: the replicas of its groups, their log and checkpoints on disk, and the loop that drives them.

The core algorithm comes from pysyncobj, which this package wraps as ``Library``. The module ``guard`` corrects
pysyncobj's bugs, and ``replica`` adds the features that it lacks. The module ``host`` drives all replicas in *turns*.
One turn receives messages, ticks the replicas, flushes to disk once, sends messages and answers clients. "The turn's
commit" means that disk flush, and is unrelated to Raft's commit index.
"""

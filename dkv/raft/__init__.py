"""Raft on this node: the replicas of its groups, their log and checkpoints on disk, and the loop that drives them.

The core algorithm is pysyncobj's, called "the library" in this package. ``guard`` corrects its faults, ``replica`` adds
what it lacks, and ``host`` drives all replicas in *turns*: receive, tick, flush to disk once, send and answer. "The
turn's commit" is that flush, and has nothing to do with Raft's commit index.
"""

"""Sharding: many Raft groups behind one store.

Keys are hashed into *slots*, and each slot belongs to one group. *Home* is group 1: every node has a replica of it, and
it stores the *placement table*, which maps slots to groups and groups to nodes.

``store`` takes each request, and ``routing`` finds its groups. ``writes`` handles a write to one group, and
``two_phase_commit`` a write to several, whose participants are in ``dkv.kv.sharded``. ``snapshot_reads`` handles reads
of several groups. The ``balancer`` decides where slots and replicas go, and each node's ``reconciler`` carries that
out.
"""

"""Sharding: many Raft groups behind one store.

``store`` takes each request, and ``routing`` finds its groups. ``writes`` handles a write to one group, and
``two_phase_commit`` a write to several, whose participants are in ``dkv.kv.sharded``. ``snapshot_reads`` handles reads
of several groups. The ``balancer`` decides where slots and replicas go, and each node's ``reconciler`` carries that
out.
"""

"""Many Raft groups behind one store.

``store`` takes each request, and ``routing`` finds its groups. A write to one group goes by ``writes``, one to several
by ``two_phase_commit``, whose participants are in ``dkv.kv.sharded``; reads of several go by ``snapshot_reads``. The
``balancer`` decides where slots and replicas go, and each node's ``reconciler`` follows.
"""

"""What a node keeps in its data directory: the log of all its groups, and their checkpoints.

``storage`` opens the directory. The replicas see the files only through the interfaces of ``dkv.raft.contracts``.
"""

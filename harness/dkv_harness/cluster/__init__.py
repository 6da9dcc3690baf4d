"""Runs a local cluster of real processes: its supervisor, ports and run directory, and the status of its nodes.

``startup`` starts a cluster, ``cluster.Cluster`` controls it, and the package ``dkv_harness.survey`` describes it. A
*verb* is a subcommand of ``dkv-harness``, such as ``kill`` or ``partition``.
"""

"""The workload ``service``: both Python clients are used as a service uses them, while their links to the nodes fail.

``workload`` runs the ``script``, which uses only the clients' public names. ``steps`` predicts the watched keys,
``followers`` writes and follows them, and ``patience`` decides whether a client is overdue or the machine is slow.
"""

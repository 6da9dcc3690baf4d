"""The workload ``replies``: short programs of both Python clients run again and again, and each reply fails in turn.

Random faults seldom hit the moment at which a request has taken effect and its reply has not arrived. So ``trials``
lists all such moments, and ``workload`` tries each on a ``Bench``. ``programs`` is the table of the programs, which are
in ``calls``, ``holders`` and ``followers``. They use only the clients' public names. ``judges`` has their pure rules.
"""

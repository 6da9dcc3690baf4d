"""``top`` and ``ui`` show a running cluster: ``Monitor`` asks it, ``Timeline`` makes a ``Dashboard``, they draw it."""

"""The live views of a running cluster: ``top`` in the terminal (``screen``), and ``ui`` in a browser (``server``).

``Monitor`` polls the cluster, ``Timeline`` turns each poll into a ``Dashboard``, and both views draw that. ``clicks``
runs the commands of the page's buttons.
"""

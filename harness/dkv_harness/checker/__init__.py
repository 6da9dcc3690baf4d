"""Decides whether a history is linearizable, and explains a violation. No I/O: events go in, a verdict comes out.

Start with the module ``checker``. ``models`` and ``actions`` say what operations mean, and ``algorithms`` chooses how
to decide a key. ``ranks``, ``zones`` and ``cycles`` decide special cases quickly, and ``search``, ``depth_first``,
``serial`` and ``orders`` search for a linearization. ``promises`` checks weaker consistency models.

Throughout the package, a *position* is the index of an event in the history. An operation is *open* from its invocation
to its return, and a history is *refuted* if it was proved not to be linearizable.
"""

"""Decides whether a history is linearizable, and explains a violation. Pure: events go in, a verdict comes out.

Start with ``checker``. ``models`` and ``actions`` say what operations mean, and ``algorithms`` chooses how to decide a
key. ``ranks``, ``zones`` and ``cycles`` decide special cases quickly, and ``search``, ``depth_first``, ``serial`` and
``orders`` search for a linearization. ``promises`` judges by weaker consistency models.
"""

"""Backups, restores, and recovery from a lost majority.

``take`` makes a backup of the ``parts`` that the nodes give, in the format of ``dkv.protocol.backup_format``.
``restore`` writes it into a new data directory, and at the first start ``bootstrap`` applies it and ``unshard`` makes
one group of it. ``recover`` does the like with the data of the ``survivors``.
"""

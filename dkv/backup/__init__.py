"""Backups, restores, and recovery from a lost majority.

- Backup: ``take`` collects the ``parts`` that the nodes serve, in the format of ``dkv.protocol.backup_format``.
- Restore: ``restore`` writes a backup into a new data directory. At the node's first start, ``bootstrap`` applies the
  backup's logs and ``unshard`` merges its groups into one.
- Recovery: ``recover`` makes a new cluster from the data of stopped nodes, which ``survivors`` puts together.
"""

"""The ``--dkv-…`` flags: their values, their edits during a test, and those without effect."""

"""The ``--dkv-…`` flags: parses them, applies edits made during a test, and finds settings that have no effect."""

"""Mirrors: local copies of the keys under a prefix, which a scan loads and a watch keeps up to date."""

"""Procedures of operators, done under load and judged: an upgrade, a restore and a recovery."""

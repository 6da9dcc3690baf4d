"""Decides whether a test has passed, and says why. Pure."""

"""Decides how many users run, which of them sends, and when."""

"""The course of a test, and its events: those of the list, and those that came by hand."""

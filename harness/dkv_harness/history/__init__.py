"""The files that record a run (operations, faults, node samples, the verdict), and readers for other tools' histories.

A history is the record of all operations that clients sent, with their outcomes. ``events`` defines its format,
``operations`` pairs its events, and ``files`` reads a history of any format.
"""

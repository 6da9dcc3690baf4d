"""The files that record a run (operations, faults, node samples, the verdict), and readers for other tools' histories.

``events`` defines the history format, ``operations`` pairs its events, and ``files`` reads a history of any format.
"""

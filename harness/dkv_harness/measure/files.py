"""The file names in the output directory of ``measure``.

That directory has a folder for each configuration, which in turn has a folder for each run.
"""

CSV = "curve.csv"
SEARCH = "limit"
ROUNDS = "round-*"

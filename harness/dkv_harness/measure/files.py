"""The names in a curve's directory, which has a folder for each variant, and in that a folder for each run."""

CSV = "curve.csv"
SEARCH = "limit"
ROUNDS = "round-*"

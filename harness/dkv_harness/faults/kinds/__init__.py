"""The kinds of fault, with a file for each family. ``faults.catalog`` lists them by name."""

"""A running cluster while one looks at it: one kernel (``timeline``) with two faces, ``top`` and ``ui``."""

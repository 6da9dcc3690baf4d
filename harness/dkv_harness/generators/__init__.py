"""Building blocks of load generators, shared by benchmarks and floods (background load).

They work with plain node addresses, and do not depend on the code that manages clusters.
"""

"""``dkv-harness measure``: how rate and latency change with one *factor*, such as the number of nodes.

It only starts clusters and load tests in turn, and collects the figures of the runs that Locust keeps.
"""

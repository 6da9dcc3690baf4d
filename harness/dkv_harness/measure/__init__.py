"""``dkv-harness measure``: how throughput and latency change with one or two *factors*, such as the number of nodes.

It only starts clusters and load tests in turn, and collects their result records into a *curve*.
"""

"""The clients that workloads use: dkv's own, its rough callers, and those over any adapter's connections."""

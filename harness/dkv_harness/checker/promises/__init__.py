"""Promises weaker than linearizability: what they mean, how they are decided, and the anomalies that break them."""

"""Fault injection for a running cluster. Each kind of fault is an object that draws, injects, probes and heals."""

"""A *flood* is a background client that sends costly requests alongside the measured load."""

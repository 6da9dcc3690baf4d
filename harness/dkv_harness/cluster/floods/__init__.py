"""A *flood* is a busy program that sends costly requests beside the measured load."""

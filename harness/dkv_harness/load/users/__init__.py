"""The base classes of dkv's Locust users, and the check of what a watch delivers."""

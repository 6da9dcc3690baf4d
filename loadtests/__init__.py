"""Locustfiles for a dkv cluster. Run ``locust -f loadtests/``, or name one file, from the project's directory.

Each file works alone, so copy the one that is closest to your load.
"""

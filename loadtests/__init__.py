"""Locustfiles for a dkv cluster. Run ``locust -f loadtests/``, or name one file, from the project's directory.

The user classes are defined in ``dkv_harness.load``; each file here selects one of them.
"""

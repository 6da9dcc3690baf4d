"""Load for a dkv cluster: ``locust -f loadtests/``, or one of the files in it, from the project's directory.

The users themselves come with the package, in ``dkv_harness.load``; each file here names one kind of them.
"""

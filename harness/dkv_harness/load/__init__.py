"""dkv's load test for Locust: its simulated users, flags, injected events, measurements and reports.

``run`` ties the modules together, and ``user`` sends the requests.
"""

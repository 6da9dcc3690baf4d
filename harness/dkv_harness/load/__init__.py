"""dkv's load test for Locust: its simulated users, flags, injected events, measurements and reports.

``run`` gives each process its role, and ``user`` sends the requests.
"""

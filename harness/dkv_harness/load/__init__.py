"""dkv's load test for Locust: users, flags, events, measurements and reports."""

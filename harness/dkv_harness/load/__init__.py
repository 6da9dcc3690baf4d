"""The load test for Locust, for whoever has dkv installed: users, flags, nodes, outcomes, measurements."""

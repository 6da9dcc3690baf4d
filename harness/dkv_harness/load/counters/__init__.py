"""The counters of a load test's requests, and the requirements (such as ``p99<20ms``) that are checked on them."""

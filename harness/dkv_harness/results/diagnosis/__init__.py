"""Names the cause of a load test's slow requests. Start reading at ``order``, which tries the rules in turn."""

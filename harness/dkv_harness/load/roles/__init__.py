"""What a Locust process does in a test: it generates load, it leads and judges the test, or both."""

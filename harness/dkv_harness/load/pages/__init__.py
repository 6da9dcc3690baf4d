"""The output of a load test: dkv's section in Locust's web UI, the chart, and the directory of saved results."""

"""What `bench` and the load test share: samples and figures, their files, statistics, names and plots."""

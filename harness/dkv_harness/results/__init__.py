"""Code that ``bench`` and the load test share: measurement records, their files, statistics, labels and plots."""

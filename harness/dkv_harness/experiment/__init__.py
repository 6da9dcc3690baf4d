"""What chaos runs, sweeps, scenarios and fixtures share: start a cluster, record, observe, heal, read, judge."""

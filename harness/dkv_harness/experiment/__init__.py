"""``Experiment`` and its parts, which chaos runs, sweeps, scenarios and the pytest fixtures share."""

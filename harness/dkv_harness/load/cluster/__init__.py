"""The cluster under load: finding or starting it, polling it, and carrying out events on it."""

"""Short sequences of requests whose answers the manual fixes. Each takes a ``script.Script``."""

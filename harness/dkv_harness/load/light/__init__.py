"""The light generator, which sends the requests of a plain test in place of Locust's users."""

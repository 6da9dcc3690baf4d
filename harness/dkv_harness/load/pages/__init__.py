"""What a test shows and keeps: its section of Locust's page, its chart, and its directory."""

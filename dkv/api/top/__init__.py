"""``GET /v1/top``: samples who sends which requests, while somebody asks."""

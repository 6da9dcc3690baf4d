"""How Locust's simulated users reach the nodes: addresses and credentials, connections, keys and replies."""

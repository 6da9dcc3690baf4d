"""How users reach the nodes: addresses and credentials, connections, keys and replies."""

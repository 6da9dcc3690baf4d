"""How the testbed talks to running nodes: requests, credentials, their status and their fault ports."""

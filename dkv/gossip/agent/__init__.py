"""The asyncio shell around the gossip kernel: sockets, files and timers."""

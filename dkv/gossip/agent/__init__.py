"""The asyncio I/O layer (the *shell*) that runs the gossip state machine (the *kernel*): sockets, files and timers."""

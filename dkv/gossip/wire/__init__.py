"""The wire formats of memberlist and Serf: messages, packets, streams, encryption, and their limits."""

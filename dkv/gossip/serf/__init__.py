"""The Serf layer on top of SWIM: join and leave intents, Lamport clocks, user events, queries and the snapshot."""

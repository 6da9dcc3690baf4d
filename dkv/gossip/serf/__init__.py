"""The Serf layer on top of SWIM: join and leave announcements, Lamport clocks, user events, queries and snapshots."""

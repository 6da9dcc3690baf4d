"""The store of one Raft group: takes reads and writes, sends them to the log or the state, and answers them."""

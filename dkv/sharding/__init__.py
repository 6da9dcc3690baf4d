"""Many Raft groups behind one store: routing, transactions, cuts, and the hands that move slots and replicas."""

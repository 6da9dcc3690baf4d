"""Systems under test whose nodes are real processes of a supervisor: dkv, and any store with an adapter."""

"""Membership and failure detection: SWIM with the Lifeguard extensions, as in HashiCorp's memberlist."""

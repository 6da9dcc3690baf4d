"""What is known of a cluster at one moment, and every view of that. Nothing here does I/O."""

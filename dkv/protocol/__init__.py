"""What nodes and clients agree on: tokens and rights, read levels, addresses, headers, the format of a backup."""

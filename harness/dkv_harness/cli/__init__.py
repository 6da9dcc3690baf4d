"""The command line of ``dkv-harness``, with a file for each *verb* (subcommand) or group of verbs."""

"""The tables and messages with which the subcommands display a cluster's status."""

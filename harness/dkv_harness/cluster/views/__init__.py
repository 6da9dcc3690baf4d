"""The tables and sentences in which the subcommands describe a cluster."""

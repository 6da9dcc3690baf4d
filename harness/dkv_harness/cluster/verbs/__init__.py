"""The subcommands that change a running cluster: its members, its links and its groups."""

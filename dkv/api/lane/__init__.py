"""The *lane*: dkv's own small HTTP server for the frequent, simple requests."""

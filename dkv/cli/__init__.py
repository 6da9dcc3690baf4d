"""The command ``dkv``: ``main`` has ``serve``, and each other file has one group of commands."""

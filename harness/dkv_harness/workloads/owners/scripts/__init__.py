"""Short sequences of requests whose answers dkv's manual specifies exactly. Each is a function of a
``script.Script``.
"""

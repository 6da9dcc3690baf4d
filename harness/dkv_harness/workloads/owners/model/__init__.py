"""A model of dkv's manual that predicts the results of an owner's writes, reads and watches.

An owner is the only writer of a key prefix. The model does no I/O, and uses none of the node's code.
"""

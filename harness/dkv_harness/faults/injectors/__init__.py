"""The mechanisms that inject faults into running nodes: the kernel's network, a packet relay, libfaketime, and dkv's
built-in fault hooks.
"""

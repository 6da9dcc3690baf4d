"""The means by which faults reach running nodes: the kernel's network, a packet relay, libfaketime, dkv's hooks."""

"""``dkv-harness sweep`` crashes a node at every crash point and at each fsync in turn, and looks for lost writes."""

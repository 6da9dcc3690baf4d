"""``dkv-harness sweep`` crashes a node at every crash point and at one fsync after the other, and looks for losses."""

"""``bench --matrix events``: how events such as ``kill leader`` affect a steady load on dkv and on other systems."""

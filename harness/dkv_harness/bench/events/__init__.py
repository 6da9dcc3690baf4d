"""``bench --matrix events``: what each event of a list costs dkv and its peers under one steady load."""

"""What sharding costs and brings: ``dkv-harness bench --matrix shards``."""

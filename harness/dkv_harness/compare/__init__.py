"""``dkv-harness compare``: judges the kept runs of ``bench``, Locust and ``measure``. Start reading at ``commands``."""

"""A locustfile without users. Beside any other, it adds the ``--dkv-…`` flags and dkv's measurements."""

from dkv_harness.load.run import install

install()

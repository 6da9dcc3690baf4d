"""dkv's load test for Locust: its simulated users, flags, injected events, measurements and reports.

``dkv_users`` is the locustfile, and ``run`` gives each Locust process its role. The subpackages are layered, and each
may import only those that follow it in this list: ``users``, ``roles``, ``pages``, ``events`` and ``fleet``,
``verdict`` and ``cluster``, ``options``, ``pacing``, ``patches``, ``counters``, ``clients``.
"""

import sys

from dkv_harness.runtime import signals

if "locust.main" in sys.modules:  # The command `locust` handles Ctrl-C only once it has loaded and started everything.
    signals.hide_interrupts()

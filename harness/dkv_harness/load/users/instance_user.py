"""A Locust user that simulates one instance in a fleet of services.

It does not derive from ``KvUser``, because the pacer must not add instances to keep a request rate.
"""

from typing import Any

from locust import User, constant
from locust.exception import StopUser

from dkv.client import Client
from dkv_harness.load.fleet.instance import Instance
from dkv_harness.load.pacing.choices import idle
from dkv_harness.load.run import run_of


class InstanceUser(User):
    """A simulated service instance that keeps an ephemeral key alive, and watches the feature flags and its peers.

    The first few instances also compete for a lock. All of this runs in the background, from ``on_start`` to
    ``on_stop``, so a subclass may add tasks of its own.
    """

    abstract = True
    is_fleet = True
    is_listener = True
    wait_time = constant(1)

    ttl_s: float = 10
    """The TTL of the registrations and of the lock."""
    changes_per_s: float = 5
    """How often the writer changes the flag, unless ``--dkv-rate`` says otherwise."""
    deploy_keys: int = 20
    deploy_period_s: float = 3
    """The interval between two simulated deploys. Each deploy changes ``deploy_keys`` keys in one batch.

    If ``deploy_keys`` is 0, there are no deploys.
    """
    value_bytes: int = 100
    contenders: int = 3
    death_period_s: float = 2
    """How often an extra instance registers and dies at once, so that its key has to expire."""
    overdue_s: float = 15
    """The timeout for a change to reach an instance. A change that takes longer counts as failed.

    The default allows time for an election, and for a watch to move to another node. The key or lock of a dead
    instance fails when it is this much later than its store allows.
    """
    takeover_period_s: float | None = None
    """How often the holder of a second lock dies, so that the next one has to take over. None leaves that out."""
    discovery_period_s: float | None = None
    """How often a new instance registers, which all others have to discover. None leaves that out."""

    client: Client | None = None
    """The instance's own client, from ``on_start`` on. It is None if the system under test is not dkv."""
    _instance: Instance | None = None

    def __init_subclass__(cls, **options: Any) -> None:
        """Give a class without tasks the task ``idle``. Inherited, it would take turns from a class's own tasks."""
        super().__init_subclass__(**options)
        cls.tasks = [task for task in cls.tasks if task is not idle] or [idle]

    def on_start(self) -> None:
        run = run_of(self.environment)
        if not run.has_nodes:  # ``Run`` has already reported why.
            raise StopUser
        if run.fleets is None:
            raise RuntimeError(
                f"{type(self).__name__} needs a test that has started its writer: run it by `locust`, and give the "
                "master the same locustfile"
            )
        self._fleets = run.fleets
        self._instance = run.fleets.start_instance(type(self))
        self.client = self._instance.store.client

    def on_stop(self) -> None:
        instance, self._instance = self._instance, None
        if instance is not None:
            self._fleets.stop_instance(instance)

"""The background loops that record a cluster's leader, faults and resource use in a load test's ``Timeline``.

Each public function runs in a greenlet until that greenlet is killed.
"""

import time
from collections.abc import Callable
from functools import partial

from gevent import sleep, spawn
from gevent.lock import Semaphore
from gevent.pool import Group
from gevent.util import wrap_errors

from dkv_harness.load.cluster.under_load import UnderLoad
from dkv_harness.load.cluster.usage import Machine
from dkv_harness.load.counters import profiling
from dkv_harness.load.counters.ledger import Ledger
from dkv_harness.load.counters.timeline import LEADS, STARTING, Condition, Poll, Timeline
from dkv_harness.runtime.shared_clock import CLOCK
from dkv_harness.survey.survey import State

POLL_S = 0.25
"""How often the cluster is polled for the chart. Elections take longer, so none is missed."""
PROCESSES_S = 0.1
"""The interval at which the states of the nodes' processes are polled. A poll costs a millisecond.

They are polled less often while the cluster has no faults and gets no commands.
"""
WATCHERS_PERIOD_S = 1.0
SCRAPE_PERIOD_S = 2.0
SCRAPE_GAP_S = 1.0
"""The minimum time between any two fetches of ``/metrics``, from whichever nodes.

SCRAPE_PERIOD_S is the minimum time between two fetches from the same node. A fetch blocks its node for 5 to 12 ms. At
these intervals it delays too few requests to change the p99, and the fetches take about 1 % of a core regardless of the
number of nodes.
"""


def conditions(cluster: UnderLoad, timeline: Timeline, users: Callable[[], int], tasks: Group) -> None:
    """Keep polling the cluster for its leader and faults, and record them in ``timeline``.

    ``users`` returns the number of running Locust users.

    There are two polls. The slow one queries the nodes, and waits a second for a node that does not answer. On its own,
    it would show a pause only after the pause had affected requests. So a fast poll reads the states of the processes,
    and is recorded together with the latest slow poll.

    The slow poll's result may be outdated, which is corrected in three ways:

    - Its leader is not shown as leader if that node was killed or paused after the poll began, even if it runs again.
    - While any process is paused, stopping or dead, the nodes that it found stopped or starting are queried again.
      Otherwise a rolling restart would seem to have two nodes down: the one that has just recovered, and the next one.
    - A killed node that runs again counts as starting until a newer poll has seen it.
    """
    poll = Poll(())
    poll_began_s = noted_s = time.monotonic()
    harmed_s: dict[str, float] = {}
    down_s: dict[str, float] = {}
    ended: set[Condition] = set()
    noting = Semaphore()  # ``note`` waits for answers, and an older result must not be recorded after a newer one.

    def note() -> None:
        nonlocal noted_s
        harmed = cluster.harmed()
        noted_s = time.monotonic()
        harmed_s.update({each.node: noted_s for each in harmed})
        down_s.update({each.node: noted_s for each in harmed if each.state in (State.KILLED, State.DEAD)})
        restarted = [Condition.of(node, STARTING) for node, at_s in down_s.items() if poll_began_s <= at_s < noted_s]
        found = [*dict.fromkeys([*poll.conditions, *restarted])]
        if harmed:
            absent = [each for each in found if each.state in (STARTING, State.STOPPED)]
            ended.update([each for each in absent if each not in ended and cluster.answers(each.node)])
        outdated = ended | {Condition.of(node, LEADS) for node, at_s in harmed_s.items() if at_s >= poll_began_s}
        polled = [each for each in found if each not in outdated]
        now_s = CLOCK.now_s()
        timeline.note_poll(now_s, [*polled, *harmed], users(), poll.voters)
        timeline.note_cluster(now_s, poll.nodes, poll.headline)

    def keep_polling() -> None:
        nonlocal poll, poll_began_s
        while True:
            began_s = time.monotonic()
            latest = _shielded(cluster.poll)
            with noting:
                poll = latest
                poll_began_s = began_s
                ended.clear()
                timeline.note_leaders(CLOCK.now_s(), poll.leaders)
                note()
            sleep(POLL_S)

    timeline.note_poll(CLOCK.now_s(), (), 0)  # The chart begins now, however long the first poll takes.
    tasks.spawn(keep_polling)
    while True:
        sleep(PROCESSES_S)
        if not cluster.is_calm() or time.monotonic() - noted_s > POLL_S + PROCESSES_S:
            with noting:
                note()


def usage(machine: Machine, ledger: Ledger) -> None:
    """Record the CPU and memory counters of the operating system and of Locust once a second, until killed."""
    while True:
        used = _shielded(machine.read)
        ledger.used(CLOCK.now_s(), used.nodes, [*used.readings, *profiling.of_locust(ledger.window)])
        sleep(1.001 - CLOCK.now_s() % 1)


def metrics(cluster: UnderLoad, ledger: Ledger) -> None:
    """Fetch the nodes' ``/metrics`` until killed: from all nodes at the start, and then from one node at a time."""
    gap_s = 0.0
    while addresses := cluster.polled:
        for address in addresses:
            sleep(gap_s)
            used = _shielded(partial(cluster.scrape, address))
            ledger.used(CLOCK.now_s(), used.nodes, used.readings)
        gap_s = max(SCRAPE_GAP_S, SCRAPE_PERIOD_S / len(addresses))


def watchers(cluster: UnderLoad, timeline: Timeline) -> None:
    """Count each node's watches about once per second, so that the count before an event is a recent one."""
    while True:
        for address in cluster.addresses:
            count = _shielded(partial(cluster.watchers, address))
            if count is not None:
                timeline.watchers[cluster.names().get(address, address)][int(CLOCK.now_s())] = count
        sleep(WATCHERS_PERIOD_S)


def _shielded[T](poll: Callable[[], T]) -> T:
    """Call ``poll`` in a separate greenlet, which runs to completion even if the calling greenlet is killed.

    A poll queries the nodes from a pool of threads. Killing a greenlet while it is inside ``threading`` can release a
    lock that another greenlet holds.
    """
    result: T | Exception = spawn(wrap_errors(Exception, poll)).get()
    if isinstance(result, Exception):
        raise result
    return result

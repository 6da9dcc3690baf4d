"""What a client owns in one process. A forked child replaces it whole (see ``forks``)."""

import _thread
import random
from typing import Self

from dkv.client import forks
from dkv.client.kernel.admission import Admission
from dkv.client.locking.renewals import Renewals
from dkv.client.open_waits import Waits
from dkv.client.outages import Outages
from dkv.client.session import Session
from dkv.client.transport.pool_sync import Pool


class ProcessState:
    """The part that both clients have: the ``Session``, the lock that guards it, the outages and the renewals.

    The lock is reentrant, because a signal handler may make a call in the thread that holds it. So the shared state
    must be valid between any two statements that change it. Except for ``Session.index``, all of that state is only a
    hint (such as the leader's address), so a lost update costs at most an extra request.

    The lock is the interpreter's native lock, even under gevent, because gevent's lock would cost a twentieth of a
    call's time. That is safe because greenlets switch only when one of them waits, and no code waits under this lock.
    """

    def __init__(self, session: Session) -> None:
        self.session = session
        self.lock = _thread.RLock()
        self.outages = Outages(session.clock, self.lock)
        self.renewals: Renewals | None = None
        """Made on first use, because it refers to the client, which would then wait for the cycle collector."""

    def for_child(self) -> Self:
        return type(self)(self.session.for_child(forks.current().pid, random.SystemRandom()))


class BlockingState(ProcessState):
    """What a ``Client`` owns in one process."""

    def __init__(self, session: Session) -> None:
        super().__init__(session)
        self.pool = Pool(self.lock)
        self.pool.tls = session.tls
        self.pool.agent = session.agent
        self.pool.unfinished.is_direct = session.is_direct
        self.admission = Admission()
        self.waits = Waits()

    def for_child(self) -> Self:
        child = super().for_child()
        if self.pool.is_closed:
            child.pool.close()
        return child

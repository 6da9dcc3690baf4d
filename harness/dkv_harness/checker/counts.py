"""Checks the answers to key counts, folder listings and waits for a key, without searching for a linearization.

A client applies a numbered series of transactions. Some answers must be the same after every transaction. The other
answers reveal the *step*, the number of transactions that have taken effect. Such an answer must not show a step below
the one that was known when its request began, or a step that has not been sent yet.
"""

from collections import Counter, deque
from collections.abc import Callable

from dkv_harness.history.records import Check, Validity, declare_check

NAME = declare_check(
    "counts, lists and waits",
    "no response shows half a transaction within a {tag}, counts an unchanged key twice, or brings back an expired key",
)
KINDS = ("transaction", "get", "count", "list", "wait")
SHOWN_OPERATIONS = 6
"""A violation's report shows this many of the last answers, and as many events of the numbered transactions."""


class Answers:
    """Judges each answer to a count, folder listing or wait when it arrives.

    A ``kind`` of request is one of ``KINDS``. ``clock`` is used only for the timestamps in reports.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self.known_step = self._sent_step = 0
        self._judged = Counter[str]()
        self._violation: Check | None = None
        self._transactions: deque[tuple[float, str]] = deque(maxlen=SHOWN_OPERATIONS)
        self._reads: deque[tuple[float, str]] = deque(maxlen=SHOWN_OPERATIONS)

    def begin_step(self) -> int:
        """Return the number of the next transaction to send. If the last one's outcome is unknown, its number is
        repeated.
        """
        self._sent_step = self.known_step + 1
        self._record("transaction", f"{self._sent_step} is sent")
        return self._sent_step

    def expect(self, kind: str, key: str, answer: object, right: object) -> None:
        self._judged[kind] += 1
        self._record(kind, f"{key} → {answer!s:.200}")
        if answer != right:
            self._note(kind, key, f"answered {answer!s:.200}, although only {right} can be right")

    def hear_step(self, kind: str, key: str, step: int, known_before: int) -> None:
        """Judge an answer that shows the state after the transaction numbered ``step``.

        ``known_before`` is the last transaction that was known to have taken effect when the request began.
        """
        self._judged[kind] += 1
        self._record(kind, f"{key}, sent after transaction {known_before} → shows transaction {step}")
        if step < known_before:
            self._note(kind, key, f"missed transaction {known_before}, which had taken effect before it began")
        elif step > self._sent_step:
            self._note(kind, key, f"showed transaction {step}, although only {self._sent_step} had been sent")
        else:
            self.known_step = max(self.known_step, step)

    def check(self) -> Check:
        """Return the result so far."""
        if self._violation is not None:
            return self._violation
        if missing := [kind for kind in KINDS if not self._judged[kind]]:
            return Check(name=NAME, validity=Validity.UNKNOWN, sentence=f"no {missing[0]} was answered")
        return Check(name=NAME, validity=Validity.VALID, detail={f"{kind}s": self._judged[kind] for kind in KINDS})

    def _record(self, kind: str, what: str) -> None:
        recent = self._transactions if kind == "transaction" else self._reads
        recent.append((self._clock(), f"{kind} {what}"))

    def _note(self, kind: str, key: str, what: str) -> None:
        if self._violation is None:
            sentence = f"a {kind} for {key!r} {what}"
            recent = sorted([*self._transactions, *self._reads], key=lambda each: each[0])
            lines = tuple(f"{time_s:.3f} s  {text}" for time_s, text in recent)
            self._violation = Check(
                name=NAME,
                validity=Validity.INVALID,
                sentence=sentence,
                key=key,
                time_s=self._clock(),
                last_operations=lines,
            )

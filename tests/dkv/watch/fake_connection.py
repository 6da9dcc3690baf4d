"""A watcher's connection without a socket."""

from dkv.client.watches.watching import StreamReader, WatchEvent
from dkv.kv.history import Place
from dkv.store.cursors import Cursor, Position, encode_cursor
from dkv.watch.watchers import Cohort


def token(place: Place) -> str:
    return encode_cursor(Cursor(0, (Position(1, *place),)))


class Connection:
    """A ``Watcher`` whose reader may stop."""

    def __init__(self, prefix: str, place: Place) -> None:
        self.cohort: Cohort | None = None
        self.prefix, self.began = prefix, place
        self.reader = StreamReader()
        self.events: list[WatchEvent] = []
        self.last = token(place)
        self.reads, self.is_halted, self.has_ended = True, False, False

    def write(self, data: bytes, shared: bytes = b"") -> bool:
        assert not self.is_halted, "who reads nothing is sent nothing"
        assert not self.has_ended, "who was sent away is sent nothing"
        for last, event in self.reader.feed(data + shared):
            self.last = last
            if event is not None:
                self.events.append(event)
        self.is_halted = not self.reads
        return self.reads

    def end(self, data: bytes) -> None:
        self.is_halted = False
        self.write(data)
        self.has_ended = True

    def has_read(self) -> bool:
        return False

    def abort(self) -> None:
        self.has_ended = True

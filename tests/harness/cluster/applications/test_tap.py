"""Which parts of a node's output count as replies."""

import pytest
from dkv_harness.cluster.applications.tap import Tap
from dkv_harness.cluster.applications.translation import Translator

JSON = b"HTTP/1.1 200 OK\r\nContent-Type: application/json\r\nContent-Length: 2\r\n\r\n{}"
RAW = b"HTTP/1.1 200 OK\r\nContent-Length: 15\r\n\r\n"
REDIRECT = b"HTTP/1.1 307 Temporary Redirect\r\nContent-Length: 0\r\n\r\n"
STREAM = b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\n\r\n"
FIRST, SECOND = b"id: 1\ndata: a\n\n", b"id: 2\ndata: b\n\n"


@pytest.mark.parametrize(
    ("targets", "reads", "replies"),
    [
        ([b"/v1/kv/a", b"/v1/kv/b"], [JSON + JSON], [JSON, JSON]),
        ([b"/v1/kv/a"], [JSON[:20], JSON[20:-1], JSON[-1:]], [JSON]),
        ([b"/v1/kv/a?raw"], [RAW, FIRST], [RAW]),
        ([b"/?ping", b"/v1/kv/a", b"/v1/kv/a"], [JSON + REDIRECT + JSON], [JSON]),
        ([b"/v1/watch"], [STREAM + FIRST + SECOND], [STREAM, FIRST, SECOND]),
        ([b"/v1/watch"], [STREAM, b":\n\n" + FIRST + b": alive\nid: 1\n\n"], [STREAM, FIRST]),
    ],
    ids=["pipelined", "in pieces", "a value like an event", "preliminary", "events", "pings and heartbeats"],
)
def test_the_listener_gets_each_reply_once_and_no_byte_changes(targets, reads, replies):
    seen = []
    tap = Tap()
    tap.listener = lambda reply: bool(seen.append(reply.data))
    translator = Translator(str)
    for target in targets:
        translator.note_sent(b"GET %b HTTP/1.1\r\n\r\n" % target)
    passed = [part.data for data in reads for part, _ in tap.passing(translator.translated(data))]
    assert seen == replies
    assert b"".join(passed) == b"".join(reads)

"""Every format that is read: recognised by content, the same operations out, doubts refused."""

import codecs
import gzip
import json
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from dkv_harness.history import files, lines
from dkv_harness.history.events import Event, EventType, Header
from dkv_harness.history.operations import MISMATCH, NEVER, HistoryError, Operation, pair

INVOKE, OK, FAIL, INFO = EventType


def read(text: str) -> list[Operation]:
    return pair(files.parse(text.encode("latin-1" if text[0] == "\x1f" else "utf-8")).events)


def row(operation: Operation) -> tuple[Any, ...]:
    end = operation.returned if operation.returned != NEVER else None
    return operation.process, operation.f, operation.key, operation.value, str(operation.type), operation.result, end


LOG = """INFO  jepsen.util - 0	:invoke	:read	nil
INFO  jepsen.util - 1   :invoke :cas    [0 3]
INFO  jepsen.core - Everything else is passed over
INFO  jepsen.util - 0	:ok	:read	nil
INFO  jepsen.util - 1	:fail	:cas	[0 3]
INFO  jepsen.util - :nemesis	:info	:start	"Cut off"
INFO  jepsen.util - 2	:invoke	:write	4
INFO  jepsen.util - 2	:info	:write	:timed-out
INFO  jepsen.util - 3	:invoke	:read	nil
INFO  jepsen.util - 3	:fail	:read	:timed-out
"""
NEW_LOG = """2020-01-01 12:00:00,000{GMT}	INFO	[jepsen worker 0] jepsen.util: 0	:invoke	:read	nil
2020-01-01 12:00:00,001{GMT}	INFO	[jepsen worker 0] jepsen.util: 0	:ok	:read	3
"""
NUMBERED_LOG = """2021-05-06 10:00:00,250{GMT}	INFO	[jepsen test runner] jepsen.core: Test version 1
2021-05-06 10:00:00,750{GMT}	INFO	[jepsen worker 2] jepsen.util: [ 500000001 ] 2	:invoke	:cas	[1 2]
2021-05-06 10:00:01,250{GMT}	INFO	[jepsen worker 2] jepsen.print: [ 1000000001 ] 2	:fail	:cas	[1 2]
"""
WORDS = """:nemesis	:info	:start	#{"n1"}
0	:invoke	:write	3
1	:invoke	:read	nil
0	:info	:write	3	java.net.SocketTimeoutException: Read timed out
	at java.net.SocketInputStream.read
1	:fail	:read	nil	[:unknown Foo@12]
2	:invoke	:cas	[1 2]
2	:fail	:cas	[1 2]
"""
VECTORS = """[4  :invoke :write 8]
[4  :ok :write 8]
[5  :invoke :cas  [6 7]]
[5  :fail :cas  [6 7]]
"""
JSON_LINES = """{"process": 0, "type": "invoke", "f": "write", "key": 5, "value": 1, "time": 1000000}
{"process": 0, "type": "ok", "f": "write", "key": 5, "value": 1, "time": 2000000}
{"process": "nemesis", "type": "info", "f": "start", "value": null}
"""
EDN_LINES = """; a comment
{:process 0, :type :invoke, :f :read, :value nil, :time 1000000, :index 0}
{:process :nemesis, :type :info, :f :start, :value nil}
{:process 0, :type :ok, :f :read, :value 3, :time 2000000}
{:process 1, :type :invoke, :f :cas, :value [1 2]} {:process 1 :type :fail :f :cas :value [1 2] :error :timeout}
"""
EDN_VECTOR = f"[{EDN_LINES}]"
EDN_RECORDS = "\n".join(f"#jepsen.history.Op{line}" for line in EDN_LINES.splitlines()[1:4])
INDEPENDENT = """{:process 0 :type :invoke :f :read :value [7 nil]}
{:process 1 :type :invoke :f :cas :value [7 [1 2]]}
{:process 0 :type :ok :f :read :value [7 3]}
{:process 1 :type :info :f :cas :value [7 [1 2]] :error :timeout}
{:process :nemesis :type :info :f :start :value [:a :b]}
"""
TABLE: dict[str, tuple[str, list[tuple[Any, ...]]]] = {
    "Jepsen log": (
        LOG,
        [
            (0, "read", None, None, "ok", None, 2),
            (1, "cas", None, (0, 3), "fail", None, 3),
            (2, "write", None, 4, "info", None, None),
            (3, "read", None, None, "fail", None, 7),
        ],
    ),
    "a newer Jepsen log": (NEW_LOG, [(0, "read", None, None, "ok", 3, 1)]),
    "the log of a run with clocks": (NUMBERED_LOG, [(2, "cas", None, (1, 2), "fail", None, 1)]),
    "history.txt": (
        WORDS,
        [
            (0, "write", None, 3, "info", None, None),
            (1, "read", None, None, "fail", None, 3),
            (2, "cas", None, (1, 2), "fail", None, 5),
        ],
    ),
    "a vector of words a line": (
        VECTORS,
        [(4, "write", None, 8, "ok", 8, 1), (5, "cas", None, (6, 7), "fail", None, 3)],
    ),
    "JSON in Jepsen's words": (JSON_LINES, [(0, "write", "5", 1, "ok", 1, 1)]),
    "JSON over several lines": (JSON_LINES.replace(", ", ",\n  "), [(0, "write", "5", 1, "ok", 1, 1)]),
    "an array of JSON": (
        "[" + ",".join(JSON_LINES.splitlines()) + "]",
        [(0, "write", "5", 1, "ok", 1, 1)],
    ),
    "clients with names": (
        '{"process":"a","type":"invoke","f":"write","value":1}\n{"process":"a","type":"info","f":"write","value":1}\n'
        '{"process":"a","type":"invoke","f":"read"}\n',
        [(0, "write", None, 1, "info", None, None), (0, "read", None, None, "info", None, None)],
    ),
    "EDN, a map a line": (
        EDN_LINES,
        [(0, "read", None, None, "ok", 3, 1), (1, "cas", None, (1, 2), "fail", None, 3)],
    ),
    "EDN, one vector": (
        EDN_VECTOR,
        [(0, "read", None, None, "ok", 3, 1), (1, "cas", None, (1, 2), "fail", None, 3)],
    ),
    "EDN, records": (EDN_RECORDS, [(0, "read", None, None, "ok", 3, 1)]),
    "independent": (
        INDEPENDENT,
        [(0, "read", "7", None, "ok", 3, 2), (1, "cas", "7", (1, 2), "info", None, None)],
    ),
    "independent, tagged": (
        INDEPENDENT.replace("[7", "#jepsen.independent/tuple [7"),
        [(0, "read", "7", None, "ok", 3, 2), (1, "cas", "7", (1, 2), "info", None, None)],
    ),
    "a cas is no tuple": (
        "{:process 0 :type :invoke :f :cas :value [1 2]} {:process 0 :type :ok :f :cas :value [1 2]}",
        [(0, "cas", None, (1, 2), "ok", (1, 2), 1)],
    ),
    "a read whose answer was not recorded": (
        "{:process 0 :type :invoke :f :read} {:process 0 :type :ok :f :read}",
        [(0, "read", None, None, "info", None, None)],
    ),
    "single micro-operations": (
        "{:process 0 :type :invoke :f :txn :value [[:append 5 1]]}"
        "{:process 0 :type :ok :f :txn :value [[:append 5 1]]}"
        "{:process 0 :type :invoke :f :txn :value [[:r 5 nil]]} {:process 0 :type :ok :f :txn :value [[:r 5 [1]]]}",
        [(0, "append", "5", 1, "ok", 1, 1), (0, "read", "5", None, "ok", (1,), 3)],
    ),
    "versions": (
        "{:process 0 :type :invoke :f :write :value [9 [nil 3]]} {:process 0 :type :ok :f :write :value [9 [1 3]]}"
        "{:process 0 :type :invoke :f :cas :value [9 [nil [3 4]]]} {:process 0 :type :ok :f :cas :value [9 [2 [3 4]]]}"
        "{:process 0 :type :invoke :f :read :value [9 [nil nil]]} {:process 0 :type :ok :f :read :value [9 [2 4]]}",
        [
            (0, "write", "9", 3, "ok", 3, 1),
            (0, "cas", "9", (3, 4), "ok", (3, 4), 3),
            (0, "read", "9", None, "ok", 4, 5),
        ],
    ),
    "transactions": (
        "{:type :invoke :f :txn :value [[:append 5 1] [:r 6 nil]]}"
        "{:type :ok :f :txn :value [[:append 5 1] [:r 6 [2]]]} {:type :invoke :f :read :value [[:r 6 nil]]}",
        [
            (0, "txn", None, (("append", 5, 1), ("r", 6, None)), "ok", (("append", 5, 1), ("r", 6, (2,))), 1),
            (0, "txn", None, (("r", 6, None),), "info", None, None),
        ],
    ),
    "kv": (
        '{:process 3, :type :invoke, :f :get, :key "0", :value nil}\n'
        '{:process 3, :type :ok, :f :get, :key "0", :value ""}',
        [(3, "get", "0", None, "ok", "", 1)],
    ),
    "no header": (
        '{"process":1,"type":"invoke","f":"write","key":"k","value":1}\n'
        '{"process":1,"type":"ok","f":"write","value":1}\n',
        [(1, "write", "k", 1, "ok", 1, 1)],
    ),
    "what a test prints": (
        "lein test jepsen.system.etcd\n" + LOG[: LOG.index("INFO  jepsen.util - 2")],
        [(0, "read", None, None, "ok", None, 2), (1, "cas", None, (0, 3), "fail", None, 3)],
    ),
    "clients instead of processes": (JSON_LINES.replace("process", "client"), [(0, "write", "5", 1, "ok", 1, 1)]),
    "nothing": (" \n\n", []),
}


@pytest.mark.parametrize(("text", "rows"), TABLE.values(), ids=TABLE)
def test_each_history_format_is_parsed_into_the_expected_operations(text: str, rows: list[tuple[Any, ...]]) -> None:
    assert [row(operation) for operation in read(text)] == rows


OWN = (
    '{"format":"dkv-history","version":1}\n{"process":0,"type":"invoke","f":"write","key":"ä","value":1,"time_s":0.5}\n'
    '{"process":0,"type":"ok","f":"write","key":"ä","value":1,"time_s":0.75}\n'
)
SAVED: dict[str, Callable[[str], bytes]] = {
    "packed": lambda text: gzip.compress(text.encode()),
    "by Windows": lambda text: text.replace("\n", "\r\n").encode(),
    "by an old Mac": lambda text: text.replace("\n", "\r").encode(),
    "with a byte order mark": lambda text: text.encode("utf-8-sig"),
    "by PowerShell": lambda text: text.replace("\n", "\r\n").encode("utf-16"),
    "UTF-16 of the other order": lambda text: codecs.BOM_UTF16_BE + text.encode("utf-16-be"),
    "UTF-16 without a mark": lambda text: text.encode("utf-16-le"),
    "UTF-32": lambda text: text.encode("utf-32"),
    "with empty lines": lambda text: "\n" + text.replace("\n", "\n\n") + "\n\n",
}


@pytest.mark.parametrize("save", SAVED.values(), ids=SAVED)
@pytest.mark.parametrize(
    "text", [OWN, EDN_LINES, LOG, WORDS, JSON_LINES], ids=["ours", "EDN", "log", "history.txt", "JSON"]
)
def test_a_history_parses_the_same_regardless_of_file_encoding_and_line_endings(
    text: str, save: Callable[[str], bytes]
) -> None:
    saved = save(text)
    history = files.parse(saved if isinstance(saved, bytes) else saved.encode())
    assert [row(operation) for operation in pair(history.events)] == [row(operation) for operation in read(text)]


def test_a_file_that_is_not_utf_8_is_refused_with_the_line_of_the_bad_byte() -> None:
    with pytest.raises(HistoryError, match=r"line 2 is not text in UTF-8.*0xe4.*save the file as UTF-8"):
        files.parse(OWN.encode("latin-1"))


@pytest.mark.parametrize("text", [OWN, JSON_LINES], ids=["ours", "JSON"])
def test_quoted_process_time_and_version_numbers_are_parsed_as_numbers(text: str) -> None:
    quoted = re.sub(r'("(?:process|time|time_s|version)": ?)([\d.]+)', r'\1"\2"', text)
    assert quoted.count('"0"') == 2
    assert list(files.parse(quoted.encode()).events) == list(files.parse(text.encode()).events)


def test_comment_lines_in_a_json_history_are_ignored() -> None:
    commented = "// before the kill\n" + JSON_LINES.replace("\n", "\n  // and on\n", 1)
    assert [row(operation) for operation in read(commented)] == [row(operation) for operation in read(JSON_LINES)]


def test_keys_of_any_type_are_named_in_the_notation_of_the_history_file() -> None:
    keys = {'"accounts"': "accounts", "[:accounts 7]": "[:accounts 7]", ":a": ":a", "{:a #{1}}": "{:a #{1}}", "7": "7"}
    text = "".join(f"{{:process {n} :type :invoke :f :write :key {key} :value 1}}\n" for n, key in enumerate(keys))
    assert [operation.key for operation in read(text)] == list(keys.values())
    text = '{"process":0,"type":"invoke","f":"write","key":["accounts",7],"value":1}'
    assert [operation.key for operation in read(text)] == ['["accounts", 7]']


def test_a_numeric_key_and_the_same_digits_as_a_string_are_different_keys() -> None:
    text = "".join(
        f'{{"process":{n},"type":"invoke","f":"write","key":{key},"value":1}}\n' for n, key in enumerate([7, '"7"', 7])
    )
    assert [operation.key for operation in read(text)] == ["7", '"7"', "7"]


WRITTEN_WHEN_THEY_ENDED = """{:process 0 :type :invoke :f :write :value 1 :time 10000000}
{:process 0 :type :ok :f :write :value 1 :time 40000000}
{:process 1 :type :invoke :f :read :value nil :time 20000000}
{:process 1 :type :ok :f :read :value nil :time 30000000}
"""


def test_rows_that_are_out_of_order_are_sorted_by_their_timestamps() -> None:
    history = files.parse(WRITTEN_WHEN_THEY_ENDED.encode())
    assert history.format == "EDN in the order of its times"
    assert [(operation.invoked, operation.returned) for operation in pair(history.events)] == [(0, 3), (1, 2)]


@pytest.mark.parametrize(
    ("old", "new"), [("20000000", "40000000"), (":process", ":index 0 :process"), (":time 2", ":at 2")]
)
def test_rows_are_not_sorted_by_timestamp_if_the_file_order_can_be_trusted(old: str, new: str) -> None:
    history = files.parse(WRITTEN_WHEN_THEY_ENDED.replace(old, new).replace("30000000", "41000000").encode())
    assert history.format == "EDN"
    assert [(operation.invoked, operation.returned) for operation in pair(history.events)] == [(0, 1), (2, 3)]


CLIENT_BY_CLIENT = ((0, "write", 1, 100, 110), (0, "read", None, 300, 310), (1, "write", 2, 200, 210))
"""Process, f, value, and from when to when in milliseconds: the write of 2 stands behind the read that saw it."""
TOLD: dict[str, tuple[str, Callable[[int], object], float]] = {
    "seconds": ("time", lambda ms: ms / 1000, 0.01),
    "seconds of our own": ("time_s", lambda ms: ms / 1000, 0.01),
    "a small unit that nobody can tell": ("time", lambda ms: ms, 0),
    "nanoseconds": ("time", lambda ms: ms * 1_000_000, 0.01),
    "nanoseconds since 1970": ("time", lambda ms: 1_767_323_045_000_000_000 + ms * 1_000_000, 0.01),
    "milliseconds since 1970": ("timestamp", lambda ms: 1_767_323_045_000 + ms, 0.01),
    "quoted": ("time", lambda ms: str(ms / 1000), 0.01),
    "ISO 8601": ("time", lambda ms: f"2026-01-02T03:04:05.{ms}Z", 0.01),
    "ISO 8601 with more digits than Python has": ("time", lambda ms: f"2026-01-02 03:04:05.000000{ms}+01:00", 1e-8),
}
"""The name, what it tells, and how long the first write took by it."""


@pytest.mark.parametrize(("name", "tell", "took_s"), TOLD.values(), ids=TOLD)
def test_rows_are_sorted_by_timestamp_in_every_time_notation(
    name: str, tell: Callable[[int], object], took_s: float
) -> None:
    rows = [
        {"process": process, "type": type, "f": f, "value": value, name: tell(at)}
        for process, f, value, begin, end in CLIENT_BY_CLIENT
        for type, at in (("invoke", begin), ("ok", end))
    ]
    history = files.parse("\n".join(map(json.dumps, rows)).encode())
    assert history.format == "JSON in the order of its times"
    first, *others = pair(history.events)
    assert [(o.value, o.invoked, o.returned) for o in (first, *others)] == [(1, 0, 1), (2, 2, 3), (None, 4, 5)]
    assert (first.return_s or 0) - first.invoke_s == pytest.approx(took_s)


def timed(*rows: tuple[int, str, object, object]) -> str:
    """(process, type, value, time): writes."""
    return "\n".join(
        json.dumps({"process": process, "type": type, "f": "write", "value": value, "time": time})
        for process, type, value, time in rows
    )


def test_operations_of_different_clients_count_as_concurrent_if_end_and_start_times_are_equal() -> None:
    """But one client does one thing after the other, also within a moment."""
    text = timed(
        *((0, "invoke", 1, 10), (0, "ok", 1, 20), (0, "invoke", 2, 20), (0, "ok", 2, 30)),
        *((1, "invoke", 3, 5), (1, "ok", 3, 20), (2, "invoke", 4, 20), (2, "ok", 4, 40)),
    )
    history = files.parse(text.encode())
    spans = {o.value: (o.invoked, o.returned) for o in pair(history.events)}
    assert spans[1][1] < spans[2][0]
    assert spans[4][0] < min(spans[1][1], spans[3][1])
    assert spans[2][0] < spans[3][1]
    assert not history.loose


def test_a_process_name_given_as_a_string_becomes_the_node_of_its_operation() -> None:
    (operation,) = read('{"process":"alice","type":"invoke","f":"read"}\n{"process":"alice","type":"ok","f":"read"}')
    assert operation.node == "alice"


def test_jepsen_log_lines_keep_their_file_order_despite_their_timestamps() -> None:
    late = NUMBERED_LOG.replace("10:00:01,250", "10:00:00,100")
    assert files.parse(late.encode()).format == "Jepsen log"
    assert [operation.returned for operation in read(late)] == [1]


def test_jepsen_log_timestamps_become_the_invoke_and_return_times() -> None:
    (operation,) = read(NUMBERED_LOG)
    assert (operation.invoke_s, operation.return_s) == (0.0, 0.5)


@pytest.mark.parametrize("text", [WORDS, VECTORS, NUMBERED_LOG])
def test_a_failed_cas_without_a_stated_reason_is_parsed_with_no_error_code(text: str) -> None:
    assert read(text)[-1].error is None


def test_a_failed_cas_counts_as_a_mismatch_only_in_the_old_jepsen_log_format() -> None:
    assert read(LOG)[1].error == MISMATCH
    assert read(EDN_LINES)[1].error == "timeout"


def test_a_failed_cas_that_timed_out_is_of_unknown_outcome() -> None:
    text = "INFO jepsen.util - 1 :invoke :cas [0 3]\nINFO jepsen.util - 1 :fail :cas :timed-out\n"
    assert read(text)[0].type is INFO


def test_edn_timestamps_are_read_as_nanoseconds() -> None:
    assert (read(EDN_LINES)[0].invoke_s, read(EDN_LINES)[0].return_s) == (0.001, 0.002)


REFUSED = {
    "hello world": "not a history",
    "{:process 0 :type :invoke": "not valid EDN",
    "{:process 0 :type :invoke :f :read}\n{:process 0 :f :read}": "line 2: a row without type",
    "[1 2 3]": "expected a map",
    "INFO  jepsen.core - Setting up nodes": "no line of this log",
    "We ran jepsen.util, and all was well": "not a history",
    "\x1f\x8bnot packed": "gzip",
    "\x1f\xe9 in another code": "UTF-8",
    '{"process":0,"type":"invoke","f":"read"}\n{"process":0,"ty\n{"process":1}': "line 2 is not valid JSON",
    "{:process 0 :type :maybe :f :read}": "line 1: .*not a type of event",
    "{:type :ok :f :read :value 1}": "only when operations ended",
    "{:process 0 :type :invoke :f :read} {:process 1 :type :ok :f :write :value 1}": "never began",
    "{:process 0 :type :invoke :f :read} {:process 0 :type :invoke :f :write}": "has not ended",
    "{:process 0 :type :invoke :f :read} {:process 0 :type :ok :f :write}": "had begun a read",
    "{:process 0 :type :invoke :f :read} {:type :ok :f :read}": "line 1: a row without process",
    "{:type :invoke :f :write :value 1} {:type :invoke :f :read}": "rows without a process",
    timed((0, "invoke", 1, "2026-01-02T03:04:05Z"), (0, "ok", 1, 7)): "dates with a time zone and numbers",
    timed((0, "invoke", 1, "1/2/2026 03:04"), (0, "ok", 1, "1/2/2026 03:05")): "line 1: time is '1/2/2026 03:04'",
    timed((0, "invoke", 1, 20), (0, "ok", 1, 30), (1, "invoke", 2, 10), (1, "ok", 2, None)): "1 of 4 have none",
    '{"process":1}\n{"process":2}\n': "line 1",
    '{"format":"dkv-history","version":99}\n': "newer",
    '{"format":"other","version":1}\n': "other",
}


@pytest.mark.parametrize(("text", "reason"), REFUSED.items())
def test_an_ambiguous_history_is_refused_with_the_reason(text: str, reason: str) -> None:
    with pytest.raises(HistoryError, match=reason):
        read(text)


EVENTS = [
    Event(process=0, type=INVOKE, f="write", key="k", value="ä", time_s=0.25),
    Event(process=1, type=INVOKE, f="cas", key="k", value=[None, "x"], time_s=0.5),
    Event(process=0, type=OK, f="write", key="k", value="ä", time_s=0.75, node="n1"),
    Event(process=1, type=FAIL, f="cas", key="k", value=[None, "x"], time_s=1.0, node="n2", error=MISMATCH),
]


def test_a_history_in_the_native_format_is_read_back_as_it_was_written(tmp_path: Path) -> None:
    path = tmp_path / "any.name"
    files.write(path, Header(workload="register", system="dkv", seed=7), EVENTS)
    history = files.read(path)
    assert history.header == Header(workload="register", system="dkv", seed=7)
    assert list(history.events) == EVENTS


def test_a_last_line_that_is_truncated_at_any_byte_is_ignored(tmp_path: Path) -> None:
    path = tmp_path / "history.jsonl"
    files.write(path, Header(), EVENTS)
    whole = path.read_bytes()
    start = whole.rindex(b"\n", 0, -1) + 1
    for end in range(start, len(whole) - 1):
        assert list(files.parse(whole[:end]).events) == EVENTS[:3]
    assert list(files.parse(whole[:-1]).events) == EVENTS


def test_a_truncated_line_in_the_middle_of_a_history_is_refused() -> None:
    rows = [
        b'{"format":"dkv-history","version":1}',
        b'{"process":0,"ty',
        b'{"process":0,"type":"invoke","f":"read"}',
        b"",
    ]
    with pytest.raises(HistoryError, match="line 2"):
        files.parse(b"\n".join(rows))


@pytest.mark.parametrize("block_characters", [1, 150, 10_000])
def test_parsed_events_and_error_lines_do_not_depend_on_the_block_size(
    block_characters: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lines, "BLOCK_CHARACTERS", block_characters)
    files.write(tmp_path / "history", Header(), EVENTS)
    header, a, b, c, d = (tmp_path / "history").read_bytes().splitlines(keepends=True)
    events = files.parse(b"\n" + header + a + b" \n" + b + c + d + b"\n").events
    assert list(events) == list(events) == [events[place] for place in range(len(events))] == EVENTS
    assert (events[-1], events[1:3]) == (EVENTS[-1], EVENTS[1:3])
    for shuffled in (b + a + c + d, a + c + b + d, a + b + d + c):
        assert list(files.parse(header + shuffled).events) == EVENTS
    for broken in (c[:20] + b"\n", c.strip() + c, c.strip() + c + b"\n", c[:13] + b"\n" + c[13:]):
        with pytest.raises(HistoryError, match="line 4 "):
            files.parse(header + a + b + broken + d)


def test_an_invocation_without_a_completion_has_an_unknown_outcome() -> None:
    (operation,) = pair(EVENTS[:1])
    assert (operation.type, operation.returned, operation.return_s) == (INFO, NEVER, None)


TWO_CALLS = "client;op;value;result;start;end\n0;write;1;;{};{}\n1;read;;1,0;{};{}\n"


@pytest.mark.parametrize("delimiter", ";\t|")
@pytest.mark.parametrize("moments", ["2,5 10 0,5 1,250", "1,5E-03 2 3 4", "1,000 2,500 10,000 11,125"])
def test_decimal_commas_are_read_as_points(moments: str, delimiter: str) -> None:
    text = TWO_CALLS.format(*moments.split()).replace(";", delimiter)
    assert files.parse(text.encode()).events == files.parse(text.replace(",", ".").encode()).events


@pytest.mark.parametrize("moments", ["998 999 1,000 1,001", "998,5 999 1.000 1.001", "1,5 2 3 1,000,000"])
def test_times_with_ambiguous_thousands_separators_are_refused(moments: str) -> None:
    with pytest.raises(HistoryError, match="is not a time"):
        read(TWO_CALLS.format(*moments.split()))

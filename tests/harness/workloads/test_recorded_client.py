"""What users' clients say that they did, in the words of the history."""

from concurrent.futures import ThreadPoolExecutor

import pytest
from dkv_harness.errors import UsageError
from dkv_harness.history.events import Event, EventType
from dkv_harness.workloads.recorded_client import RecordedClient, unrecorded_writer
from dkv_harness.workloads.recorder import Recorder

from dkv.client import Event as Told
from dkv.client import EventType as Type


class Recording(RecordedClient):
    def __init__(self) -> None:
        self.events: list[Event] = []
        super().__init__(Recorder(lambda: 0.0, [self.events.append]), lambda at: {"host:1": "n1"}.get(at, at))


@pytest.mark.parametrize(
    ("told", "heard"),
    [
        (Told(0, Type.INVOKE, "get", "k", None, 101.0), ("read", "invoke", None, None)),
        (Told(0, Type.OK, "get", "k", "v", 101.5, revision=7, node="host:1"), ("read", "ok", "v", "n1")),
        (Told(0, Type.OK, "get", "k", None, 101.5, node="host:2"), ("read", "ok", None, "host:2")),
        (Told(0, Type.INVOKE, "set", "k", "v", 101.0), ("write", "invoke", "v", None)),
        (Told(0, Type.INFO, "set", "k", "v", 101.0, error="TIMEOUT"), ("write", "info", "v", None)),
        (Told(0, Type.INVOKE, "set", "k", "v", 101.0, cas=0), ("cas", "invoke", [None, "v"], None)),
        (Told(0, Type.OK, "delete", "k", True, 101.0, node="host:1"), ("delete", "ok", True, "n1")),
        (Told(0, Type.FAIL, "delete", "k", None, 101.0, error="NO_LEADER"), ("delete", "fail", None, None)),
    ],
)
def test_each_recorded_client_operation_is_translated_into_a_history_event(
    told: Told, heard: tuple[object, ...]
) -> None:
    here = Recording()
    here.hear(told)
    (event,) = here.events
    assert (event.f, event.type, event.value, event.node) == heard
    assert (event.process, event.key, event.error) == (0, "k", told.error)
    assert event.time_s == told.time_s


def test_a_cas_on_a_revision_is_recorded_as_a_cas_on_the_value_seen_at_that_revision() -> None:
    here = Recording()
    here.hear(Told(0, Type.OK, "set", "k", "v1", 101.0, revision=5))
    here.hear(Told(1, Type.OK, "get", "k", "v2", 102.0, revision=6))
    here.hear(Told(2, Type.INVOKE, "set", "k", "v3", 103.0, cas=5))
    here.hear(Told(3, Type.FAIL, "set", "k", "v3", 104.0, cas=6, error="CAS_MISMATCH"))
    assert [event.value for event in here.events[2:]] == [["v1", "v3"], ["v2", "v3"]]
    assert here.events[3] == Event(
        process=3, type=EventType.FAIL, f="cas", key="k", value=["v2", "v3"], time_s=104.0, error="CAS_MISMATCH"
    )
    with pytest.raises(UsageError, match="revision 9, which no recorded client has seen"):
        here.hear(Told(2, Type.INVOKE, "set", "k", "v3", 103.0, cas=9))


@pytest.mark.parametrize(
    "told",
    [Told(0, Type.INVOKE, "batch", None, [], 1.0), Told(0, Type.INVOKE, "delete", "k", None, 1.0, cas=4)],
)
def test_recording_an_operation_that_no_model_can_check_is_refused(told: Told) -> None:
    with pytest.raises(UsageError, match="cannot be judged"):
        Recording().hear(told)


def test_a_client_gets_a_new_process_number_after_an_unknown_outcome(monkeypatch: pytest.MonkeyPatch) -> None:
    here = Recording()
    first, second = here.client(["127.0.0.1:1"], 0.2), here.client(["127.0.0.1:1"], 0.2)
    assert (first.process, second.process) == (0, 1)
    tell = first._session._history  # as the client itself would
    assert tell is not None
    tell(Told(0, Type.INFO, "set", "k", "v", 101.0))
    assert first.process == 2
    first.close()
    second.close()


@pytest.mark.parametrize(
    ("read", "addresses_known", "why"),
    [
        ("a stranger's", False, "no recorded client wrote what was read"),
        ("of another key", False, "no recorded client wrote what was read"),
        ("set", False, ""),
        ("by cas", False, ""),
        (None, False, ""),
        (None, True, "the test took `cluster.addresses`"),
    ],
)
def test_a_read_of_an_unknown_value_adds_a_hint_about_a_writer_outside_the_recording(
    read: str | None, addresses_known: bool, why: str
) -> None:
    here = Recording()
    here.hear(Told(0, Type.INVOKE, "set", "k", "set", 101.0))
    here.hear(Told(1, Type.INVOKE, "set", "k", "by cas", 101.0, cas=0))
    here.hear(Told(2, Type.INVOKE, "set", "other", "of another key", 101.0))
    here.hear(Told(3, Type.OK, "get", "k", read, 102.0))
    sentence = unrecorded_writer(here.events, "k", addresses_known=addresses_known)
    assert why in sentence
    assert bool(sentence) == bool(why)


@pytest.mark.parametrize("make", [RecordedClient.client, RecordedClient.async_client])
def test_a_recorded_client_spreads_reads_over_all_nodes_even_if_one_node_asks_for_them(make) -> None:
    nodes = make(Recording(), ["host:1", "host:2", "host:3"], 5)._session.nodes
    nodes.hear_invitation("host:1", {"x-dkv-read-here": "1"}, 0.0)
    assert len({nodes.choose(0.0, at_leader=False, may_be_invited=True) for _ in range(3)}) == 3


def test_threads_may_use_a_recorded_client_in_turn_but_not_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("dkv_harness.workloads.recorded_client.Client", lambda *_, history, **__: history)
    here = Recording()
    hear = here.client([], 1)
    invoke, ok = (Told(0, each, "get", "k", None, 1.0) for each in (Type.INVOKE, Type.OK))
    with ThreadPoolExecutor(1) as other:
        hear(invoke)
        with pytest.raises(UsageError, match="in each thread"):
            other.submit(hear, invoke).result()
        hear(ok)
        other.submit(hear, invoke).result()
    assert [event.type for event in here.events] == ["invoke", "ok", "invoke"]

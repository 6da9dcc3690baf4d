"""A violation that a setting of the adapter would answer names that setting."""

import re

import pytest
from dkv_harness.experiment.advice import Circumstances, advised, cas_never_created
from dkv_harness.history.events import Event, EventType
from dkv_harness.history.records import Check, Validity
from dkv_harness.systems import Adapter


@pytest.mark.parametrize(
    ("name", "seen", "settings"),
    [
        ("linearizability", Circumstances(), []),
        ("linearizability", Circumstances(lost_old_writes=True), []),
        ("linearizability", Circumstances(restarted_without_files=True), ["survives_restarts"]),
        ("linearizability", Circumstances(cas_never_created=True), ["cas_creates"]),
        ("serializable", Circumstances(has_transactions=True), ["isolation"]),
        ("crashes", Circumstances(restarted_without_files=True), []),
        ("crashes", Circumstances(lost_old_writes=True), ["writeback_s"]),
        ("progress", Circumstances(lost_old_writes=True), ["writeback_s", "recovery_s"]),
        ("equal digests", Circumstances(), ["recovery_s"]),
        ("revision order", Circumstances(), ["ordered_tokens"]),
        ("commit index", Circumstances(), ["log_indexes"]),
    ],
)
def test_a_violation_names_the_adapter_settings_that_could_explain_it(
    name: str, seen: Circumstances, settings: list[str]
) -> None:
    told = advised(Check(name=name, validity=Validity.INVALID, sentence="wrong"), seen)
    assert (told.validity, re.findall(r"`(\w+)", told.sentence)) == (Validity.INVALID, settings)
    assert all(hasattr(Adapter, setting) for setting in settings)
    assert advised(Check(name=name, validity=Validity.VALID), seen).sentence == ""


@pytest.mark.parametrize(("ends", "never"), [((), False), (("fail",), True), (("fail", "ok"), False)])
def test_a_history_in_which_no_cas_on_a_missing_key_succeeded_is_detected(ends: tuple[str, ...], never: bool) -> None:
    events = [Event(process=1, type=EventType(end), f="cas", key="k", value=[None, "v"], time_s=0.0) for end in ends]
    other = Event(process=1, type=EventType.OK, f="cas", key="k", value=["u", "v"], time_s=0.0)
    assert cas_never_created([*events, other]) is never

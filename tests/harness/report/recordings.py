"""Reads a run's files as a recording, and writes a run whose texts would break a page that did not escape them."""

from pathlib import Path

from dkv_harness.history.events import Event, EventType, Header
from dkv_harness.history.records import Assumption, Check, FaultRecord, NodeSample, Phase, Validity, Verdict
from dkv_harness.report.recording import FILES, Recording, parse

from tests.harness.report import synthetic

HOSTILE = "</script><script>alert(1)</script><!--\"'&%%data%%\u2028\x00\x1b[31m∅é\U0001f600"


def recording(run: Path) -> Recording:
    return parse(str(run), {name: (run / name).read_bytes() for name in FILES if (run / name).exists()})


def hostile(run: Path) -> None:
    event = {"process": 0, "f": HOSTILE, "key": HOSTILE}
    history = [
        Event(type=EventType.INVOKE, value=HOSTILE, **event),
        Event(type=EventType.FAIL, error=HOSTILE, node=HOSTILE, time_s=0.1, **event),
    ]
    told = {"process": 0, "f": HOSTILE, "key": HOSTILE, "value": HOSTILE, "result": None, "type": "ok"}
    evidence = ({**told, "invoke_s": 0.0, "return_s": 0.1, "node": HOSTILE, "error": None},)
    check = Check(
        name=HOSTILE,
        validity=Validity.INVALID,
        sentence=HOSTILE,
        key=HOSTILE,
        operations=evidence,
        detail={HOSTILE: HOSTILE},
    )
    verdict = Verdict(
        validity=Validity.INVALID,
        sentence=HOSTILE,
        checks=(check,),
        assumptions=(Assumption(name=HOSTILE, held=False, sentence=HOSTILE),),
        statistics={HOSTILE: HOSTILE},
    )
    faults = [
        FaultRecord(fault=0, kind=HOSTILE, phase=Phase.INJECT, began_s=0, ended_s=0.1, nodes=(HOSTILE,), detail=HOSTILE)
    ]
    samples = [NodeSample(time_s=0, node=HOSTILE, process=HOSTILE, role=HOSTILE, leader=HOSTILE, voters=(HOSTILE,))]
    manifest = {"command": HOSTILE, "system": HOSTILE, "nodes": [HOSTILE], "seed": 1}
    synthetic.write_files(run, manifest, Header(workload=HOSTILE, system=HOSTILE), history, faults, samples, verdict)

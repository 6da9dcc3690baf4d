"""The zoo is alive: every mutant still differs from our node and is reached, and the testbed sees one in passing."""

import http.client
import json
import logging
import shlex
import socket
import subprocess
import sys
import tomllib
from pathlib import Path

import msgspec
import pytest

from tests.sim.shards.world import World as ShardedWorld
from tests.sim.world import World
from tests.system.chaos_command import chaos
from tests.zoo import table, trials
from tests.zoo.clients import CLIENTS
from tests.zoo.mutant import REACHED, Mutant, edit, watching
from tests.zoo.mutants import MUTANTS
from tests.zoo.trials import ROOT, Laboratory, Outcome, Trial

NODE = (sys.executable, "-m", "tests.zoo.node")
PATIENCE_S = 60.0
SEED = 0
RARE = {
    "Waiter.expire",
    "PartialCheckpoint.finish",
    "LogBuffer.truncate_from",
    "LockRoutes._pass_on",
    "Forwarder.forward",
    "Repeats.next_attempt",
}
"""Not met in so short a life: a time-out, a checkpoint, logs that differ, a wait for a lock, a follower, a change
of leader. That they are met, the zoo's runs say.
"""


REQUESTS = (
    ("PUT", "/v1/kv/k", '"v"'),
    ("PUT", "/v1/history/rules?prefix=kept/&keep=1h", None),
    ("PUT", "/v1/kv/kept/k", '"v"'),
    ("GET", "/v1/kv/k", None),
    ("GET", "/v1/kv", None),
    ("GET", "/v1/count", None),
    ("POST", "/v1/txn", '{"then": [{"cmd": "get", "key": "k"}]}'),
    ("PUT", "/v1/locks/l?id=a&ttl=5", None),
    ("GET", "/v1/backup", None),
    ("DELETE", "/v1/kv/k", None),
)

PIPELINE = (
    b'PUT /v1/kv/p HTTP/1.1\r\nHost: localhost\r\nContent-Length: 2\r\n\r\n""'
    b"GET /v1/kv/p HTTP/1.1\r\nHost: localhost\r\n\r\n"
)

WORLDS = (("tcp", 0), *(("members", seed) for seed in range(6)))
"""Each world draws its own misfortunes: not every one changes its members."""
SHARDED_WORLDS = (0, 1, 2)


@pytest.mark.parametrize("mutant", (MUTANTS | CLIENTS).values(), ids=lambda mutant: mutant.name)
def test_each_mutants_patches_still_apply_and_are_undone_afterwards(mutant: Mutant) -> None:
    patches = mutant.all_patches()
    before = [getattr(patch.owner, patch.name) for patch in patches]
    assert patches
    with mutant.applied():
        during = [getattr(patch.owner, patch.name) for patch in patches]
        assert all(mutated is not original for mutated, original in zip(during, before, strict=True))
        assert all(mutated != original for mutated, original in zip(during, before, strict=True))
    assert [getattr(patch.owner, patch.name) for patch in patches] == before


def test_each_mutant_has_its_own_description_sentence() -> None:
    sentences = [mutant.sentence for mutant in MUTANTS.values()]
    assert all(sentence.endswith(".") for sentence in sentences)
    assert len(set(sentences)) == len(MUTANTS) >= 20


def test_a_patch_whose_target_code_has_changed_raises_an_error() -> None:
    stale = edit(table, "progress", ("words that are not there", ""))
    with pytest.raises(AssertionError, match="0 times, not once"):
        stale.replacement()


@pytest.mark.slow
def test_the_code_that_each_mutant_patches_is_executed(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """By a node that founds a cluster, writes, reads and restarts; what is between nodes, by the simulator."""
    watch = watching(MUTANTS.values())
    with caplog.at_level(logging.WARNING, "zoo"), watch.applied():
        for kind, seed in WORLDS:
            World(seed, kind).run()
        for seed in SHARDED_WORLDS:
            ShardedWorld(seed).run()
    said = caplog.text
    for _ in range(2):
        said += _short_life(tmp_path, "--watch")
    missed = {patch.where for patch in watch.patches if f"{REACHED}: {patch.where}" not in said}
    assert missed <= RARE, sorted(missed - RARE)


@pytest.mark.slow
@pytest.mark.parametrize("name", [name for name, mutant in MUTANTS.items() if mutant.groups == 1])
def test_no_mutant_makes_a_node_crash_in_normal_operation(name: str, tmp_path: Path) -> None:
    """A patch may still apply and be wrong: the node would end at once, and no testbed be needed to see it."""
    assert "broken" not in _short_life(tmp_path, "--mutant", name)


@pytest.mark.slow
@pytest.mark.parametrize("settings", sorted({mutant.settings for mutant in MUTANTS.values()} - {()}), ids=" ".join)
def test_a_node_applies_the_settings_that_a_mutant_needs_without_changing_them(
    settings: tuple[str, ...], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A node that rounds one of them up hides the mutant, and the run says valid."""
    (tmp_path / "dkv.toml").write_text("\n".join(("[raft_options]", *settings)))
    monkeypatch.setenv("DKV_CONFIG", str(tmp_path / "dkv.toml"))
    (ready,) = (json.loads(line) for line in _short_life(tmp_path).splitlines() if '"event":"ready"' in line)
    assert tomllib.loads("\n".join(settings)).items() <= ready["config"]["raft_options"].items()


def _short_life(directory: Path, *which: str) -> str:
    """A node's log."""
    command = [*NODE, *which, "serve", "--id", "n1", "--rest", "127.0.0.1:0", "--raft", "127.0.0.1:0"]
    command += ["--gossip", "127.0.0.1:0"]
    with (directory / "log").open("wb") as log:
        node = subprocess.Popen(
            [*command, "--data-dir", str(directory / "n1")], cwd=ROOT, stdout=subprocess.PIPE, stderr=log, text=True
        )
        try:
            assert node.stdout is not None
            ready = json.loads(node.stdout.readline())
            watch = http.client.HTTPConnection(ready["rest"], timeout=PATIENCE_S)
            watch.request("GET", "/v1/watch")
            events = watch.getresponse()
            for method, path, body in REQUESTS:
                connection = http.client.HTTPConnection(ready["rest"], timeout=PATIENCE_S)
                connection.request(method, path, body)
                reply = connection.getresponse()
                assert reply.status == 200, reply.read()
                connection.close()
            host, _, port = ready["rest"].rpartition(":")
            with socket.create_connection((host, int(port)), PATIENCE_S) as pipelining:
                pipelining.sendall(PIPELINE)
                assert pipelining.recv(12) == b"HTTP/1.1 200"
            while b"data:" not in events.readline():
                pass
            events.close()
            watch.close()
        finally:
            node.terminate()
            node.communicate(timeout=PATIENCE_S)
    return (directory / "log").read_text()


@pytest.mark.slow
@pytest.mark.parametrize("arguments", [("--mutant", "nobody"), ("--mutant",)])
def test_an_unknown_mutant_is_refused(arguments: tuple[str, ...]) -> None:
    done = subprocess.run([*NODE, *arguments], cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 64
    assert "lost-delete" in done.stderr


def test_a_saved_trial_is_loaded_again_and_keyed_by_its_version_and_seed(tmp_path: Path) -> None:
    laboratory = Laboratory("v1", tmp_path, 20.0)
    made = msgspec.structs.replace(laboratory.blank(MUTANTS["lost-delete"], 3), outcome=Outcome.INVALID, found_s=1.5)
    trials.save(tmp_path / "zoo.json", [made])
    (loaded,) = trials.load(tmp_path / "zoo.json")
    assert loaded == made
    assert loaded.key == laboratory.blank(MUTANTS["lost-delete"], 3).key
    assert loaded.key != laboratory.blank(MUTANTS["lost-delete"], 4).key
    assert loaded.key != Laboratory("v2", tmp_path, 20.0).blank(MUTANTS["lost-delete"], 3).key


def test_the_results_table_counts_detections_misses_and_false_alarms() -> None:
    blank = Laboratory("v1", Path("runs"), 20.0).blank
    found = {"outcome": Outcome.INVALID, "check": "linearizability", "sentence": "n1 returned what was deleted"}
    mutant = MUTANTS["lost-delete"]
    made = [
        msgspec.structs.replace(blank(mutant, 1), found_s=1.0, **found),
        msgspec.structs.replace(blank(mutant, 2), found_s=4.0, **found),
        msgspec.structs.replace(blank(mutant, 3), outcome=Outcome.VALID, sentence="nothing wrong"),
        msgspec.structs.replace(blank(mutant, 1), version="v2", found_s=3.0, **found),
        msgspec.structs.replace(blank(None, 1), outcome=Outcome.VALID),
        msgspec.structs.replace(blank(None, 2), outcome=Outcome.INVALID, sentence="a false alarm"),
    ]
    text = table.document(made, MUTANTS)
    assert "| lost-delete | v1 | 2 of 3 | 2.5 | 4.0 | 0–0 |" in text
    assert "| lost-delete | v2 | 1 of 1 | 3.0 |" in text
    assert "| dkv | v1 | 2 | 1 | 0 | 0 | 40 |" in text
    assert "- lost-delete, version v1, seed 3: valid." in text
    assert "- dkv, version v1, seed 2: invalid. a false alarm" in text


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize("name", ["lost-delete"])
def test_a_chaos_run_detects_the_mutant_as_a_linearizability_violation(name: str, tmp_path: Path) -> None:
    """The others take longer: ``python -m tests.zoo``."""
    mutant = MUTANTS[name]
    trial: Trial = Laboratory("now", tmp_path, 20.0).make(Laboratory("now", tmp_path, 20.0).blank(mutant, SEED))
    assert (trial.outcome, trial.check) == (Outcome.INVALID, "linearizability"), trial
    assert trial.found_s is not None


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_a_deposed_leader_that_answers_transactions_is_detected(tmp_path: Path) -> None:
    """Most isolations of the leader show it, and the first that does ends the run."""
    node = shlex.join([*NODE, "--mutant", "deposed-leader-answers-transactions", "serve"])
    options = ("--nodes", "3", "--time", "180", "--seed", "1", "--backups", "0", "--network", "hook")
    faults = ("--faults", "isolate-leader", "--every", "3s", "--lasting", "1.5s")
    code, told = chaos(tmp_path / "run", *options, *faults, "--node-command", node)
    assert (code, told["sentence"].partition(":")[0]) == (1, "linearizability"), told


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_an_inconsistent_backup_is_detected_by_restoring_it(tmp_path: Path) -> None:
    node = shlex.join([*NODE, "--mutant", "torn-backup", "serve"])
    options = ("--nodes", "1", "--time", "5", "--seed", "1", "--faults", "none", "--backups", "4")
    code, told = chaos(tmp_path / "run", *options, "--node-command", node)
    assert code == 1, told
    assert "is not one state" in told["sentence"]
    assert "is not one state" in (tmp_path / "run" / "report.txt").read_text()


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize(("which", "wrong"), [(("--mutant", "late-get"), "which was set after it"), (("--watch",), "")])
def test_pipelined_commands_run_out_of_order_only_on_a_node_with_an_injected_bug(
    which: tuple[str, ...], wrong: str, tmp_path: Path
) -> None:
    options = ("--nodes", "1", "--time", "4", "--seed", "1", "--faults", "none", "--backups", "0")
    node = shlex.join([*NODE, *which, "serve"])
    code, told = chaos(tmp_path / "run", *options, "--workload", "pipeline", "--node-command", node)
    assert (code, wrong in told["sentence"]) == (1 if wrong else 0, True), told


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    ("which", "wrong"), [(("--mutant", "history-omits-deletions"), "key history: history/"), (("--watch",), "")]
)
def test_the_history_of_keys_has_a_gap_only_on_a_node_with_an_injected_bug(
    which: tuple[str, ...], wrong: str, tmp_path: Path
) -> None:
    options = ("--nodes", "1", "--time", "4", "--seed", "1", "--faults", "none", "--backups", "0")
    node = shlex.join([*NODE, *which, "serve"])
    code, told = chaos(tmp_path / "run", *options, "--workload", "history", "--node-command", node)
    assert (code, wrong in told["sentence"]) == (1 if wrong else 0, True), told


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.breaks_connections
@pytest.mark.parametrize(
    ("name", "check"),
    [
        ("resent-batch-reads-anew", "linearizability"),
        ("increment-counts-twice", "linearizability"),
    ],
)
def test_misbehaving_callers_expose_the_mutant_in_a_chaos_run(name: str, check: str, tmp_path: Path) -> None:
    """Each is found within seconds, which ends the run."""
    options = ("--nodes", "1", "--time", "90", "--rate", "60", "--clients", "2", "--seed", "1", "--backups", "0")
    node = shlex.join([*NODE, "--mutant", name, "serve"])
    asked = ("--faults", "rough", "--workload", MUTANTS[name].workload, "--node-command", node)
    code, told = chaos(tmp_path / "run", *options, *asked)
    assert (code, told["sentence"].partition(":")[0]) == (1, check), told

"""The kernel's network on this machine; where it cannot be had, its substitute and the reason."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
from dkv_harness.cluster.access.fault_ports import FaultPorts
from dkv_harness.cluster.access.links import Broken
from dkv_harness.errors import Refused
from dkv_harness.faults.injectors import network_kernel, relay
from dkv_harness.faults.injectors.network_kernel import KernelNetwork
from dkv_harness.runtime import linux

from tests.harness.fake_fault_port import FakeFaultPort

TRIAL_S = 90.0
ROOT = Path(__file__).parents[4]


def run_trial(*entry: str) -> dict[str, object]:
    """``entry``: another way into a namespace than the trial's own."""
    trial = Path(__file__).with_name("kernel_trial.py")
    environ = {**os.environ, "PYTHONPATH": str(ROOT)}
    if entry:
        environ["DKV_HARNESS_OUTSIDE"] = str(linux.network_number())
    command = [*entry, sys.executable, str(trial)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=TRIAL_S, env=environ, check=False)
    assert done.returncode == 0, done.stderr
    seen: dict[str, object] = json.loads(done.stdout)
    return seen


EXPECTED = {
    "hosts": ["10.0.0.1", "10.0.0.2", "10.0.0.3"],
    "source": "10.0.0.1",
    "before": [],
    "one way": ["n1>n2"],
    "n2 hears": "silence",
    "dropped": ["n1>n2"],
    "n1 hears": "heard",
    "a reset is counted if it happens": True,
    "other pair": ["n1>n3", "n3>n1"],
    "n2 hears at last": "lost",
    "healed": [],
}
if relay.obstacle() is None:
    EXPECTED |= {"lossy": ["n1>n3", "n2>n3", "n3>n1"], "delayed": ["late", True], "effects": ["n1>n2", "n2>n3"]}
    EXPECTED |= {"client": ["write", "silence", "done", "late", True, "late", True], "fault port": ["write", "done"]}


@pytest.mark.slow
@pytest.mark.asyncio
@pytest.mark.root
async def test_link_cuts_break_connections_in_the_kernel_or_fall_back_to_the_nodes_fault_ports(
    capsys: pytest.CaptureFixture[str], fakes: dict[str, FakeFaultPort], ports: FaultPorts
) -> None:
    reason = network_kernel.obstacle()
    if reason is None:
        assert run_trial() == EXPECTED
        if os.geteuid() == 0:  # the way of everybody else as well
            assert run_trial("unshare", "-rn", "--") == EXPECTED
        return
    with capsys.disabled():
        print(f"\nWARNING: the kernel's network was NOT tested: {reason}. Its substitute, the nodes' own hook, was.")
    ports.set_links(Broken(frozenset([("n1", "n2")])))
    assert ports.passes([("n1", "n2"), ("n2", "n1")]) == {("n1", "n2"): False, ("n2", "n1"): True}


def test_kernel_network_faults_are_refused_outside_a_private_namespace() -> None:
    assert not network_kernel.is_inside()
    with pytest.raises(Refused, match="need a private network namespace"):
        KernelNetwork()


def test_a_program_on_the_users_path_is_found(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "nft").touch(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    assert network_kernel.tool("nft") == str(tmp_path / "nft")


# The packet filter's scripts, as text.


@pytest.mark.parametrize(
    ("pairs", "expected"),
    [
        ([], "flush set ip dkv_harness cut\n"),
        (
            [("10.0.0.2", "10.0.0.1"), ("10.0.0.1", "10.0.0.2"), ("10.0.0.1", "10.0.0.2")],
            "flush set ip dkv_harness cut\n"
            "add element ip dkv_harness cut { 10.0.0.1 . 10.0.0.2, 10.0.0.2 . 10.0.0.1 }\n",
        ),
    ],
)
def test_link_cuts_are_translated_into_the_expected_firewall_rules(
    pairs: list[network_kernel.Pair], expected: str
) -> None:
    assert network_kernel.cut_script(pairs) == expected

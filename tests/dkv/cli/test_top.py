"""The text of ``dkv top``, and the sums of ``dkv du``."""

import pytest

from dkv.cli import commands
from dkv.cli.du import FolderUse, largest
from dkv.cli.top import sample_text
from dkv.protocol.top import ClientRates, MissingNode, NamedRates, RequestRates, TopSample

SAMPLE = TopSample(
    time_s=2.0,
    nodes=["n1", "n2"],
    missing=[MissingNode("n3", "it is older than dkv 0.20")],
    total=RequestRates(requests_per_s=12_345.6, bytes_per_s=2e6),
    uncounted_per_s=3.0,
    clients=[
        ClientRates(
            name="\x1b[2J[red]" + "名" * 20,
            token="t" * 128,
            address="2001:db8:aaaa:bbbb:cccc:dddd:eeee:ffff",
            requests_per_s=12_345.6,
            bytes_per_s=1e6,
            connections=9000,
        )
    ],
    keys=[NamedRates(name="line\nbreak" + "k" * 200, requests_per_s=0.5)],
)


@pytest.mark.parametrize("width", [80, 160])
def test_long_and_odd_names_are_escaped_and_cut_so_that_every_number_fits(width, monkeypatch):
    monkeypatch.setattr(commands, "is_terminal", lambda: True)
    monkeypatch.setenv("COLUMNS", str(width))
    monkeypatch.setenv("TERM", "xterm")
    text = sample_text(SAMPLE, 10, width, color=False).replace("\x1b[1m", "").replace("\x1b[0m", "")
    lines = text.splitlines()
    assert lines[:3] == [
        "12,346 requests/s, 0 errors/s, 1.9 MiB/s at 2 of 3 nodes, over 2.0 s",
        "n3 is missing: it is older than dkv 0.20.",
        "Estimate: a client, key or folder may lack up to 3.0 requests/s.",
    ]
    assert max(map(commands.cell_len, lines)) <= width
    assert "\x1b" not in text
    assert lines[5].startswith("\\x1b[2J[re")
    assert lines[5].split()[-4:] == ["976.6", "KiB", "9000", "0"]
    assert lines[8].startswith("line\\nbreak")
    assert ("writes/s" in text) == (width == 160)


def test_du_adds_up_the_pages_of_all_groups_and_keeps_the_largest_folders():
    first = [FolderUse("a/", 1, 10), FolderUse("a/", 2, 20), FolderUse("c", 1, 35)]
    second = [FolderUse("a/", 1, 10), FolderUse("b/", 1, 5)]
    history = [FolderUse("b/", 0, 1, 1), FolderUse("gone/", 0, 50, 50)]
    use = largest("", [first, second, history], 2)
    assert use.folders == [FolderUse("gone/", 0, 50, 50), FolderUse("a/", 4, 40)]
    assert (use.total, use.folder_count) == (FolderUse("", 6, 131, 51), 4)

"""How long it takes from the start of nodes at new addresses until all are ready: ``python -m tests.hosts``."""

import statistics
import tempfile
import time
from pathlib import Path

import click

from tests.hosts import examples
from tests.hosts.network import NotAllowed
from tests.hosts.site import Site, site_of

EXAMPLES = {"kubernetes": examples.kubernetes, "compose": examples.compose, "systemd": examples.systemd}


def until_ready_s(site: Site, names: list[str]) -> float:
    began = time.monotonic()
    site.start(*names)
    site.publish()
    site.wait_ready()
    taken_s = time.monotonic() - began
    site.wait_whole()
    return taken_s


def measure(site: Site, rounds: int) -> None:
    everybody, first = site.example.nodes, site.example.nodes[:1]
    cases = {
        "one, after SIGTERM": (first, site.stop),
        "one, after its host vanished": (first, site.lose),
        "all three": (everybody, site.stop),
        "the founder, without its data": (first, lambda name: site.lose(name, with_volume=True)),
    }
    until_ready_s(site, everybody)
    click.echo(f"{'who comes back elsewhere':<32}{'median':>8}{'longest':>9}")
    for case, (names, end) in cases.items():
        taken_s = []
        for _ in range(rounds):
            end(*names)
            taken_s.append(until_ready_s(site, names))
        click.echo(f"{case:<32}{statistics.median(taken_s):>6.1f} s{max(taken_s):>7.1f} s")


@click.command(help=__doc__)
@click.option("--example", type=click.Choice(list(EXAMPLES)), default="kubernetes", show_default=True)
@click.option("--rounds", type=click.IntRange(1, 30), default=3, show_default=True)
def main(example: str, rounds: int) -> None:
    try:
        with tempfile.TemporaryDirectory() as directory, site_of(EXAMPLES[example](), Path(directory)) as site:
            measure(site, rounds)
    except NotAllowed as error:
        raise click.ClickException(f"hosts cannot be made of network namespaces here: {error}") from None


if __name__ == "__main__":
    main()

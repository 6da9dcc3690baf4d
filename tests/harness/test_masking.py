"""What is taken for a secret in a command, and what stays as it was typed."""

import shlex

import pytest
from dkv_harness import masking

from dkv.protocol.auth import new_token


@pytest.fixture(autouse=True)
def nothing_hidden(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(masking, "_hidden", {})


@pytest.mark.parametrize(
    ("command", "secret"),
    [
        ("-H http://ann:{}@shop/a", "p@ss:w%20rd"),
        ("--host=redis://:{}@shop", "abc"),
        ("-H ann:{}@shop:1", "sesame"),
        ("-H http://shop/?access_token={}&a=1", "sesame"),
        ('--db-password "{}"', "it's open"),
        ("--node-command 'env PGPASSWORD={} store'", "sesame"),
        ("--node-command 'store --token \"{}\" -v'", "open sesame"),
        ("--header 'Authorization: Bearer {}'", "open.sesame"),
        ("--any {}", None),
    ],
)
def test_a_secret_of_a_command_is_masked_there_and_wherever_it_is_repeated(command: str, secret: str | None) -> None:
    secret = secret or new_token()
    assert shlex.split(masking.masked_command(*shlex.split(command.format(secret)))) == shlex.split(
        command.format("***")
    )
    assert masking.masked(f"refused {secret} twice") == "refused *** twice"


@pytest.mark.parametrize(
    "command",
    [
        "chaos --tokens --seed 1 --node-command 'dkv serve --token-file root --probes token --secret-file=a'",
        "-H http://127.0.0.1:80/a@b --only set@leader --dkv-events @drill",
        "--node-command 'sh -c \"store --password $WORD\"'",
    ],
)
def test_other_commands_stay(command: str) -> None:
    assert masking.masked_command(*shlex.split(command)) == command


def test_a_fencing_token_in_a_log_stays() -> None:
    assert masking.masked("granted token=17") == "granted token=17"

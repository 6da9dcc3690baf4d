"""What is taken for a secret in a command, and what stays as it was typed."""

import json
import shlex
from urllib.parse import quote, quote_plus

import pytest
from dkv_harness.runtime import masking

from dkv.protocol.auth import new_access_token, new_root_token


@pytest.fixture(autouse=True)
def nothing_hidden(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(masking, "_hidden", {})


@pytest.mark.parametrize(
    ("command", "secret"),
    [
        ("-H http://ann:{}@shop/a", "p@ss:w%20rd"),
        ("-H http://ann:{}@shop/a", "b64/x+y=="),
        ("--host=redis://:{}@shop", "abc"),
        ("-H ann:{}@shop:1", "sesame"),
        ("-H http://shop/?access_token={}&a=1", "sesame"),
        ('--db-password "{}"', "it's open"),
        ("--node-command 'env PGPASSWORD={} store'", "sesame"),
        ("--node-command 'store --token \"{}\" -v'", "open sesame"),
        ("--header 'Authorization: Bearer {}'", "open.sesame"),
        ("--any {}", new_root_token),
        ("--any {}", new_access_token),
    ],
)
def test_a_secret_in_a_command_line_is_also_masked_in_later_messages(command, secret) -> None:
    secret = secret() if callable(secret) else secret
    assert shlex.split(masking.masked_command(*shlex.split(command.format(secret)))) == shlex.split(
        command.format("***")
    )
    assert masking.masked(f"refused {secret} twice") == "refused *** twice"


@pytest.mark.parametrize(
    "command",
    [
        "chaos --tokens --seed 1 --node-command 'dkv serve --token-file root --probes token --secret-file=a'",
        "-H http://shop:80/@ann 'http://[::1]:80/@ann'",
        "-H http://127.0.0.1:80/a@b --only set@leader --dkv-events @drill",
        "--node-command 'sh -c \"store --password $WORD\"'",
    ],
)
def test_commands_without_secrets_are_left_unchanged(command: str) -> None:
    assert masking.masked_command(*shlex.split(command)) == command


def test_a_secret_is_also_masked_in_url_encoded_and_escaped_forms() -> None:
    masking.hide(secret := "ä b/c&d\"e'f\\g")
    in_urls = [quote(secret), quote(secret, safe="&'"), quote(secret, safe="").lower(), quote_plus(secret)]
    in_code = [repr(secret)[1:-1], repr(secret.encode())[2:-1], json.dumps(secret)[1:-1]]
    assert {masking.masked(f"/a/{form}/b") for form in (secret, *in_urls, *in_code)} == {"/a/***/b"}


def test_a_url_password_is_masked_in_an_error_that_mistakes_it_for_a_port() -> None:
    masking.hide_arguments(["http://ann:sesame#1@shop"])
    assert masking.masked("not a port: 'sesame'") == "not a port: '***'"


def test_a_fencing_token_in_a_log_is_not_masked() -> None:
    assert masking.masked("granted token=17") == "granted token=17"


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("no login with user=ann password=hunter2 host=db", "no login with user=ann password=*** host=db"),
        ("no login with PASSWORD=123456", "no login with PASSWORD=***"),
        ('refused {"api_key": "open sesame", "n": 1}', 'refused {"api_key": ***, "n": 1}'),
        ("sent {'X-Auth-Token': 'sesame'}", "sent {'X-Auth-Token': ***}"),
        ("sent {'Authorization': 'Basic YW5uOmh1bnRlcjI='}", "sent {'Authorization': 'Basic ***'}"),
        ("refused by https://ann:hunter2@bank", "refused by https://ann:***@bank"),
        ("fenced off at token=7", "fenced off at token=7"),
        ("invalid token: expired", "invalid token: expired"),
    ],
)
def test_passwords_and_api_keys_are_masked_in_exception_messages(text: str, shown: str) -> None:
    assert masking.masked_message(text) == shown

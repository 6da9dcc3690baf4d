"""The names that nodes and clients share: of clients, of commands and of folders."""

import pytest

from dkv.protocol.client_names import decode_name, encode_name
from dkv.protocol.command_names import command_of
from dkv.protocol.folders import folder_of


@pytest.mark.parametrize(
    ("name", "header", "shown"),
    [
        ("web.py", "web.py", "web.py"),
        ("a b\r\nX: 1", "a%20b%0D%0AX%3A%201", "a b\r\nX: 1"),
        ("x" * 100, "x" * 64, "x" * 64),
        ("名" * 10, "%E5%90%8D" * 7, "名" * 7),
        ("a\udcff", "a%3F", "a?"),
    ],
)
def test_a_clients_name_is_encoded_within_64_bytes(name, header, shown):
    assert encode_name(name) == header
    assert decode_name(header) == shown


@pytest.mark.parametrize(("header", "shown"), [("curl/8.5", "curl/8.5"), ("%ff%", "�%"), ("é\udcff", "é�")])
def test_any_user_agent_becomes_valid_text(header, shown):
    assert decode_name(header) == shown


@pytest.mark.parametrize(
    ("method", "target", "name"),
    [
        ("HEAD", "/v1/kv/a/b?raw", "get"),
        ("GET", "/v1/kv?prefix=a/", "scan"),
        ("DELETE", "/v1/kv?prefix=a/", "delete_prefix"),
        ("PUT", "/v1/locks/a?id=token=1&ttl=5", "lock"),
        ("PUT", "/v1/locks/a?token=1&id=x", "renew_lock"),
        ("POST", "/v1/locks", "renew_lock"),
        ("GET", "/v1/history/rules", ""),
        ("GET", "/", ""),
        ("BREW", "/v1/kv/a", ""),
    ],
)
def test_a_route_names_its_command(method, target, name):
    assert command_of(method, target).name == name


@pytest.mark.parametrize(
    ("key", "start", "folder"),
    [("a/b:c", 0, "a/"), ("a:b/c", 0, "a:"), ("a:b/c", 2, "a:b/"), ("a/b", 2, ""), ("/a", 0, "/"), ("", 0, "")],
)
def test_a_folder_ends_at_the_first_slash_or_colon(key, start, folder):
    assert folder_of(key, start) == folder

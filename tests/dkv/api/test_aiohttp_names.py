"""A node checks at its start that aiohttp has the private names that dkv uses."""

import inspect
import re

import pytest
from aiohttp import web

from dkv.api import connection
from dkv.errors import StartupError


def test_the_check_covers_every_private_name_of_aiohttp_that_a_connection_uses() -> None:
    source = inspect.getsource(connection.ContainedHandler) + inspect.getsource(connection.Connection)
    private = set(re.findall(r"(?:self\.|def )(_[a-z]\w*)", source))
    assert private - set(connection.Connection.__slots__) == connection.AIOHTTP_NAMES
    connection.check_aiohttp()


def test_an_aiohttp_without_one_of_the_names_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(web.RequestHandler, "_process_keepalive")
    with pytest.raises(StartupError, match=r"aiohttp \S+ lacks RequestHandler._process_keepalive"):
        connection.check_aiohttp()

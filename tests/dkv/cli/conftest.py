"""The commands are tried against the scripted nodes of the clients' tests."""

from tests.dkv.client.conftest import *  # noqa: F403

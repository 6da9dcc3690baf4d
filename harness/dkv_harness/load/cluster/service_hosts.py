"""Decides which service of the testbed a Locust user sends its requests to. Pure."""

from collections.abc import Mapping
from typing import Any

from dkv_harness.load.pacing import choices


def default_for(user_class: Any, urls: Mapping[str, str]) -> str | None:
    """Return the URL of the only service, for a class of the application's users. ``urls`` are by the services' names.

    The result is None for dkv's users, and if there is not exactly one service.
    """
    if len(urls) != 1 or choices.uses_cluster(user_class) or getattr(user_class, "needs_dkv", False):
        return None
    (url,) = urls.values()
    return url


def resolved(host: object, urls: Mapping[str, str]) -> object:
    """Replace a service's name in a host such as ``http://shop/api`` with its address. Any other host stays."""
    if not isinstance(host, str):
        return host
    name, slash, path = host.removeprefix("http://").partition("/")
    return urls[name] + slash + path if name in urls else host


def is_of_service(user_class: Any, test_host: str | None, urls: Mapping[str, str]) -> bool:
    """Whether the users of a class have a service as their host. ``test_host`` overrides that of the class."""
    host = resolved(test_host or user_class.host or default_for(user_class, urls), urls)
    return any(f"{host}/".startswith(f"{url}/") for url in urls.values())

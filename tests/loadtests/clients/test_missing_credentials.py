"""Which failures are due to the credentials that a locustfile's own client lacks."""

from types import SimpleNamespace

import pytest
from dkv_harness.generators.responses import Response
from dkv_harness.load.clients.missing_credentials import is_cause


@pytest.mark.parametrize(
    ("response", "url", "expected"),
    [
        (SimpleNamespace(status_code=401), "http://127.0.0.1:1/", True),
        (SimpleNamespace(error=OSError("[SSL: CERTIFICATE_VERIFY_FAILED]")), "https://localhost:1/v1/kv", True),
        (SimpleNamespace(status_code=401), "http://127.0.0.1:10/", False),
        (SimpleNamespace(status_code=503), "http://127.0.0.1:1/", False),
        (Response(401, b"", {}), "http://127.0.0.1:1/", False),
        (None, None, False),
    ],
    ids=["token", "CA", "an application", "another failure", "a KvUser", "no HTTP"],
)
def test_failures_caused_by_missing_credentials_are_recognised(response, url, expected):
    assert is_cause(Exception("failed"), response, url, ["127.0.0.1:1"]) is expected

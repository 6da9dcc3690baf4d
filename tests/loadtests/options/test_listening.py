"""Where Locust listens with dkv's import."""

import pytest


@pytest.mark.parametrize(
    ("words", "variables", "page", "master"),
    [
        ("", {}, "127.0.0.1", "*"),
        ("--web-host 0.0.0.0", {}, "0.0.0.0", "*"),
        ("--web-host=", {}, "", "*"),
        ("", {"LOCUST_WEB_HOST": "*"}, "*", "*"),
        ("--config open.conf", {}, "10.0.0.1", "*"),
        ("--web-login", {}, "", "*"),
        ("", {"LOCUST_WEB_LOGIN": "true"}, "", "*"),
        ("--web-login --web-host ::1", {}, "::1", "*"),
        ("--master", {}, "127.0.0.1", "*"),
        ("--processes 2", {}, "127.0.0.1", "127.0.0.1"),
        ("--processes 2 --master-bind-host *", {}, "127.0.0.1", "*"),
        ("--processes 2 --master-host localhost", {}, "127.0.0.1", "127.0.0.1"),
        ("--processes 2 --master-host ::1", {}, "127.0.0.1", "::1"),
        ("--processes 2 --master-host 10.0.0.1", {}, "127.0.0.1", "*"),
    ],
)
def test_locust_listens_on_loopback_unless_the_user_chooses(monkeypatch, tmp_path, words, variables, page, master):
    for name, value in {"LOCUST_SKIP_MONKEY_PATCH": "1", **variables}.items():
        monkeypatch.setenv(name, value)
    from dkv_harness.load.options import listening
    from locust.argument_parser import get_parser

    monkeypatch.chdir(tmp_path)
    (tmp_path / "open.conf").write_text("web-host = 10.0.0.1\n")
    parser = get_parser([])
    listening.default_to_loopback(parser)
    options = parser.parse_args(words.split())
    assert (options.web_host, options.master_bind_host) == (page, master)

"""``~`` in the paths of settings, and certificates and tokens as Windows saves them."""

import os
import re
from pathlib import Path

import pytest

from dkv import config
from dkv.cli.commands import _read_token
from dkv.client.transport.trust import tls_for
from dkv.config import load
from dkv.errors import BadArgument, StartupError
from dkv.protocol.auth import tokens_in
from dkv.runtime.certificates import Certificates
from tests.system.commands import dkv
from tests.system.kept_backup import NEWEST

FILES = ("gossip_key", "gossip_rpc_auth", "secret_file", "tls_ca", "tls_cert", "tls_key", "token_file")
KEY = "MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY="
"""It will do for a gossip key, a secret and a token."""


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The working directory is its neighbour ``work``."""
    for name in ("home", "work", "etc"):
        (tmp_path / name).mkdir()
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.chdir(tmp_path / "work")
    return tmp_path / "home"


def with_data(directory: Path) -> Path:
    directory.mkdir(parents=True)
    (directory / "journal").touch()
    return directory


def data_dir(text: str, **more: str) -> Path:
    return load({"id": "n1", "data_dir": text, **more}, {}).data_dir


@pytest.mark.parametrize("source", ["flag", "variable", "file"])
def test_a_leading_tilde_is_expanded_in_every_path_setting(home: Path, source: str) -> None:
    assert {name for name, parse in config._PARSE.items() if parse is config._path} == set(FILES)
    (home / "file").write_text(KEY)
    paths = {"data_dir": "~/data", **dict.fromkeys(FILES, "~/file")}
    (home / "dkv.toml").write_text("".join(f'{name} = "{path}"\n' for name, path in paths.items()))
    flags, environ = {
        "flag": (paths, {}),
        "variable": ({}, {f"DKV_{name.upper()}": f"{path}\r" for name, path in paths.items()}),
        "file": ({}, {"DKV_CONFIG": "~/dkv.toml"}),
    }[source]
    loaded = load({"id": "n1", "gossip_rpc": "127.0.0.1:1", **flags}, environ)
    assert loaded.data_dir == home / "data"
    assert {getattr(loaded, name) for name in FILES} == {home / "file"}


def test_a_leading_tilde_is_expanded_in_a_clients_token_and_ca_paths(home: Path) -> None:
    (home / "token").write_text(KEY)
    dkv("certs", home, "n1")
    assert _read_token("~/token") == KEY
    assert len(tls_for([], "~/ca.pem").get_ca_certs()) == 1


def test_restore_expands_a_tilde_in_the_data_directory_as_the_node_does(home: Path) -> None:
    dkv("restore", NEWEST, "--data-dir=~/data")
    assert (data_dir("~/data") / "log.db").samefile(home / "data/log.db")


def test_data_in_a_directory_literally_named_tilde_is_opened_with_a_warning(home: Path) -> None:
    old = with_data(Path.cwd() / "~/data")
    (old / "secret").write_text(KEY)
    (home / "data").mkdir()
    (home / "data/lock").touch()
    loaded = load({"id": "n1", "data_dir": "~/data", "secret_file": "~/data/secret"}, {})
    assert (loaded.data_dir, loaded.secret) == (old, KEY.encode())
    assert str(old) in loaded.remarks()[0]


def test_a_tilde_path_is_refused_if_both_home_and_a_literal_tilde_directory_hold_data(home: Path) -> None:
    old, new = with_data(Path.cwd() / "~/data"), with_data(home / "data")
    with pytest.raises(StartupError, match=re.escape(f"both {new} and {old} hold files")):
        data_dir("~/data")
    assert (data_dir("./~/data"), data_dir(str(new))) == (old, new)


def test_a_symlink_named_tilde_to_the_home_directory_causes_no_ambiguity_error(home: Path) -> None:
    Path("~").symlink_to(home)
    assert with_data(home / "data") == data_dir("~/data").resolve()


@pytest.mark.parametrize("started_in", ["home", "etc"])
def test_startup_fails_if_old_data_is_found_in_another_directory_literally_named_tilde(
    tmp_path: Path, home: Path, started_in: str
) -> None:
    old, file = with_data(tmp_path / started_in / "~/data"), tmp_path / "etc/dkv.toml"
    file.touch()
    with pytest.raises(StartupError, match=re.escape(f"{home / 'data'} has no data, but {old} has")):
        data_dir("~/data", config=str(file))
    old.rename(home / "data")
    assert data_dir("~/data", config=str(file)) == home / "data"


def test_a_path_in_the_home_directory_of_an_unknown_user_is_refused() -> None:
    with pytest.raises(StartupError, match="no home directory is known for ~no-such-user"):
        data_dir("~no-such-user/data")
    assert with_data(Path.cwd() / "~no-such-user/data") == data_dir("~no-such-user/data")
    assert data_dir("data/~") == Path("data/~")


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-le", "utf-16-be"])
def test_tokens_are_read_in_any_encoding(encoding: str) -> None:
    assert tokens_in("one\r\ntwo\r\n".encode(encoding)) == ["one", "two"]


@pytest.mark.parametrize("name", ["n1.pem", "n1-key.pem", "ca.pem"])
@pytest.mark.slow
def test_a_pem_file_is_accepted_with_a_utf_8_bom_but_refused_in_utf_16(home: Path, name: str) -> None:
    dkv("certs", home, "n1")
    files, text = (home / "n1.pem", home / "n1-key.pem", home / "ca.pem"), (home / name).read_text()
    (home / name).write_text(text, "utf-8-sig", newline="\r\n")
    Certificates(*files, "n1")
    dkv("certs", home, "n2")
    (home / name).write_text(text, "utf-16")
    with pytest.raises(StartupError, match=f"{name} is in UTF-16: save it as UTF-8"):
        Certificates(*files, "n1")
    if name == "ca.pem":
        assert "is in UTF-16" in dkv("certs", home, "n2", code=1).stderr
        with pytest.raises(BadArgument, match="is in UTF-16"):
            tls_for([], home / name)


@pytest.mark.parametrize(
    ("existing", "is_refused"),
    [([b"m\xfcller"], True), ([b"m\xfcller", b"m\xc3\xbcller"], False), ([b"m\xc3\xbcller"], False), ([], False)],
)
def test_a_node_does_not_start_empty_beside_data_whose_name_has_the_locales_encoding(
    home: Path, monkeypatch, existing: list[bytes], is_refused: bool
) -> None:
    monkeypatch.setattr("locale.getencoding", lambda: "ISO-8859-1")
    for name in existing:
        (home / os.fsdecode(name) / "log").mkdir(parents=True)
    settings = {"id": "n1", "data_dir": "~/müller"}
    if is_refused:
        with pytest.raises(StartupError, match=r"written in ISO-8859-1 has\. Nothing was changed; set PYTHONUTF8=0"):
            load(settings, {})
    else:
        assert load(settings, {}).data_dir == home / "müller"

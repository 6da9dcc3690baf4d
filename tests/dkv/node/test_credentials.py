"""Certificates and root tokens: how they are made, refused and renewed."""

import shutil
import stat
import time

import pytest
from click.testing import CliRunner

from dkv.cli.main import program
from dkv.config import Config
from dkv.errors import StartupError
from dkv.node.credentials import Credentials
from dkv.runtime.certificates import Certificates, misnamed
from tests.pki import Pki

OLD, NEW = "o" * 20, "n" * 20


@pytest.mark.parametrize(
    ("how", "words"),
    [
        ("expired", "has expired by this machine's clock"),
        ("a day ahead", "not valid yet by this machine's clock"),
        ("another node's", "is for n9, localhost, and not for n1"),
        ("another authority's", "not signed by a trusted CA"),
    ],
)
def test_a_certificate_that_peers_would_refuse_causes_a_startup_error(tmp_path, how, words):
    with pytest.raises(StartupError, match=words):
        Certificates(*Pki(tmp_path).bad_files("n1", how), "n1")


@pytest.mark.parametrize("place", range(3))
@pytest.mark.parametrize("content", [None, b"", b"\xff no PEM"])
def test_the_startup_error_names_the_missing_or_invalid_tls_file(tmp_path, place, content):
    files = Pki(tmp_path).issue("n1")
    files[place].unlink() if content is None else files[place].write_bytes(content)
    with pytest.raises(StartupError, match=files[place].name):
        Certificates(*files, "n1")


@pytest.mark.parametrize(("name", "fits"), [("N1", True), ("n1.dkv.svc", True), ("n11", False), ("*.n1", False)])
def test_a_certificate_is_accepted_only_if_its_dns_name_matches_the_node_name(name, fits):
    assert (not misnamed({"subjectAltName": [("DNS", name)]}, "n1")) == fits


def test_the_old_certificate_stays_in_use_while_the_renewed_files_are_only_partly_copied(tmp_path, caplog):
    pki = Pki(tmp_path / "made")
    cert, key, ca = (tmp_path / shutil.copy(path, tmp_path) for path in pki.issue("n1", days=1))
    credentials = Credentials(Config(id="n1", data_dir=tmp_path, tls_cert=cert, tls_key=key, tls_ca=ca))
    tls, before = credentials.certificates, credentials.certificates.contexts
    new_cert, new_key, _ = pki.issue("n1", days=90)
    shutil.copy(new_key, key)
    credentials.reload()
    assert (tls.contexts, tls.problem) == (before, "")
    credentials.reload()
    credentials.reload()
    assert tls.contexts == before
    assert "the key does not match the certificate" in tls.problem
    assert caplog.text.count("keeps the old ones") == 1
    shutil.copy(new_cert, cert)
    credentials.reload()
    assert (tls.contexts != before, tls.problem) == (True, "")
    assert round((tls.expires_at_s - time.time()) / 86400) == 90


@pytest.mark.slow
@pytest.mark.parametrize("encoding", ["ascii", "utf-8-sig", "utf-16"])
def test_root_tokens_are_reloaded_and_an_invalid_file_keeps_the_previous_tokens(tmp_path, encoding):
    path = tmp_path / "root.token"
    path.write_text(f"{OLD}\r\n", encoding)
    config = Config(id="n1", data_dir=tmp_path, token_file=path)
    credentials = Credentials(config)
    for text, tokens in [("", (OLD,)), (f"{NEW}\n\n {OLD}", (NEW, OLD)), (NEW, (NEW,)), ("short", (NEW,))]:
        path.write_text(text, encoding)
        credentials.reload()
        assert credentials.policy.root_tokens() == list(tokens)
    with pytest.raises(StartupError, match="dkv token generate"):
        Credentials(config)


def test_startup_retries_loading_a_certificate_that_is_in_the_middle_of_a_renewal(tmp_path, monkeypatch):
    pki = Pki(tmp_path)
    cert, key, ca = pki.issue("n1")
    shutil.copy(pki.issue("n2")[1], key)
    monkeypatch.setattr(time, "sleep", lambda seconds: pki.issue("n1"))
    assert Credentials(Config(id="n1", data_dir=tmp_path, tls_cert=cert, tls_key=key, tls_ca=ca)).certificates


def certs(*words):
    return CliRunner().invoke(program, ["certs", *map(str, words)])


def test_certs_command_reuses_its_ca_and_makes_key_files_private(tmp_path):
    assert certs(tmp_path, "n1=db1.example,192.0.2.1,[2001:db8::1]").exit_code == 0
    assert certs(tmp_path, "n2", "--days", 0.5).exit_code == 0
    for name in ("n1", "n2"):
        Certificates(tmp_path / f"{name}.pem", tmp_path / f"{name}-key.pem", tmp_path / "ca.pem", name)
    assert [stat.S_IMODE(path.stat().st_mode) for path in tmp_path.glob("*-key.pem")] == [0o600] * 3
    (tmp_path / "ca-key.pem").unlink()
    before = {path: path.read_bytes() for path in tmp_path.iterdir()}
    assert certs(tmp_path, "n1").exit_code == 1
    assert {path: path.read_bytes() for path in tmp_path.iterdir()} == before


@pytest.mark.parametrize("words", ["", "ca", "n1-key", "../n1", "n1=a:80", "n1 --days 0", "n1 --days nan"])
def test_certs_command_rejects_bad_arguments_without_writing_files(tmp_path, words):
    assert certs(tmp_path, *words.split()).exit_code == 2
    assert not any(tmp_path.iterdir())


@pytest.mark.parametrize("host", ["db1.example", "a.dkv.example", "192.0.2.1", "2001:db8::1"])
def test_a_node_detects_that_a_renewed_certificate_no_longer_covers_the_advertised_host(tmp_path, host):
    hosts = "db1.example,*.dkv.example,192.0.2.1,2001:db8::1"
    certs(tmp_path, "n1")
    files = {"tls_cert": tmp_path / "n1.pem", "tls_key": tmp_path / "n1-key.pem", "tls_ca": tmp_path / "ca.pem"}
    credentials = Credentials(Config(id="n1", data_dir=tmp_path, advertise=host, **files))
    assert credentials.certificates.lost_host == ""
    for word, lost in [(f"n1={hosts}", ""), ("n1", ""), ("n1=other.example", host), ("n1", host), (f"n1={host}", "")]:
        assert certs(tmp_path, word).exit_code == 0
        credentials.reload()
        assert credentials.certificates.lost_host == lost


def test_certs_command_warns_if_the_old_certificates_hosts_cannot_be_read(tmp_path):
    (tmp_path / "n1.pem").write_text("no PEM")
    result = certs(tmp_path, "n1")
    assert result.exit_code == 0
    assert "its hosts are not kept" in result.stderr

"""Authorities of other people's making: who believes them, when their chains end, and how ``dkv certs`` signs."""

import ipaddress
import ssl
import time

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec, ed448, ed25519, rsa
from cryptography.hazmat.primitives.serialization import BestAvailableEncryption, Encoding, PrivateFormat
from dkv_harness.cluster.access.exchange import Credentials

from dkv.client.transport.trust import tls_for
from dkv.errors import StartupError
from dkv.runtime.certificates import Certificates
from tests.pki import Foreign, bundle
from tests.system.commands import dkv


def node(directory, chain, believed):
    key = directory / "n1-key.pem"
    key.write_bytes(chain[0].key_pem)
    return Certificates(bundle(directory / "n1.pem", *chain), key, bundle(directory / "ca.pem", *believed), "n1")


def connect(client, server):
    there, back = ssl.MemoryBIO(), ssl.MemoryBIO()
    dialler = client.wrap_bio(back, there, server_hostname="127.0.0.1" if client.check_hostname else None)
    for side in (dialler, server.wrap_bio(there, back, server_side=True)) * 3:
        try:
            side.do_handshake()
        except ssl.SSLWantReadError:
            continue
    assert dialler.getpeercert()


def clients(ca):
    """That of both clients, the command and Locust's users, and the testbed's."""
    return [tls_for([], ca), Credentials(ca=ca).context()]


def test_trusting_an_intermediate_ca_does_not_trust_its_sibling_cas(tmp_path):
    root = Foreign("root")
    ours, theirs = Foreign("ours", root), Foreign("theirs", root)
    stranger = node(tmp_path, [theirs.leaf("n1"), theirs], [root]).contexts
    own = node(tmp_path, [ours.leaf("n1"), ours], [ours]).contexts
    for client in (*clients(tmp_path / "ca.pem"), own.dialling):
        connect(client, own.serving)
        with pytest.raises(ssl.SSLCertVerificationError):
            connect(client, stranger.serving)
    with pytest.raises(ssl.SSLCertVerificationError):
        connect(stranger.dialling, own.accepting)


def test_a_ca_without_key_usage_or_key_identifiers_is_trusted(tmp_path):
    root = Foreign("root", is_bare=True)
    own = node(tmp_path, [root.leaf("n1")], [root]).contexts
    for client in clients(tmp_path / "ca.pem"):
        connect(client, own.serving)


DAYS = {"leaf": 300, "mid": 400, "root": 500}


@pytest.mark.parametrize(
    ("short", "shown", "believed", "left_days"),
    [
        ("leaf", "leaf mid", "root", 2),
        ("mid", "leaf mid", "root", 2),
        ("mid", "leaf", "mid", 2),
        ("mid", "leaf mid", "other root", 2),
        ("root", "leaf mid", "root other", 2),
        ("root", "leaf", "mid root", 2),
        ("root", "leaf mid", "mid", 300),
        ("other", "leaf mid other", "other root", 300),
        ("root", "leaf mid", "root renewed", 300),
        ("root", "leaf mid", "renewed root", 300),
        ("root", "leaf mid", "root namesake", 2),
    ],
)
def test_the_expiry_date_of_a_certificate_chain_is_the_earliest_of_all_its_certificates(
    tmp_path, short, shown, believed, left_days
):
    days = DAYS | {"other": 600, short: 2}
    made = {"root": Foreign("root", days=days["root"]), "other": Foreign("other", days=days["other"])}
    made["renewed"], made["namesake"] = Foreign("root", days=900, key=made["root"].key), Foreign("root", days=900)
    made["mid"] = Foreign("mid", made["root"], days=days["mid"])
    made["leaf"] = made["mid"].leaf("n1", days=days["leaf"])
    tls = node(tmp_path, *([made[name] for name in names.split()] for names in (shown, believed)))
    assert round((tls.expires_at_s - time.time()) / 86400) == left_days
    assert round(tls.lifetime_s / 86400) == left_days + Foreign.AGE_DAYS
    assert tls.first_to_end == (short if left_days == 2 and short != "leaf" else "n1")


def test_a_self_signed_node_certificate_is_accepted_as_its_own_ca(tmp_path):
    alone = Foreign("n1", days=7, is_authority=False, is_bare=True)
    assert round((node(tmp_path, [alone], [alone]).expires_at_s - time.time()) / 86400) == 7


def test_an_expired_intermediate_is_refused(tmp_path):
    mid = Foreign("mid", Foreign("root"), days=-1)
    with pytest.raises(StartupError, match=r"has expired .* or its CA certificate"):
        node(tmp_path, [mid.leaf("n1")], [mid])


def certs(directory, *chain, code=0):
    bundle(directory / "ca.pem", *reversed(chain))
    (directory / "ca-key.pem").write_bytes(chain[0].key_pem)
    return dkv("certs", directory, "n1", code=code)


KEYS = {
    "RSA": lambda: rsa.generate_private_key(65537, 2048),
    "P-384": lambda: ec.generate_private_key(ec.SECP384R1()),
    "Ed25519": ed25519.Ed25519PrivateKey.generate,
    "Ed448": ed448.Ed448PrivateKey.generate,
}


@pytest.mark.parametrize("kind", KEYS)
def test_the_certs_command_signs_with_every_supported_type_of_ca_key(tmp_path, kind):
    root = Foreign("root", key=KEYS[kind]())
    certs(tmp_path, root)
    made = x509.load_pem_x509_certificate((tmp_path / "n1.pem").read_bytes())
    assert made.extensions.get_extension_for_class(x509.AuthorityKeyIdentifier).value.key_identifier == root.identifier
    Certificates(tmp_path / "n1.pem", tmp_path / "n1-key.pem", tmp_path / "ca.pem", "n1")


def test_certs_command_signs_with_a_ca_that_has_no_key_identifier(tmp_path):
    certs(tmp_path, Foreign("root", is_bare=True))
    Certificates(tmp_path / "n1.pem", tmp_path / "n1-key.pem", tmp_path / "ca.pem", "n1")


def test_a_new_certificate_expires_no_later_than_the_intermediate_cas_in_its_chain(tmp_path):
    root = Foreign("root")
    upper = Foreign("upper", root, days=20)
    lower = Foreign("lower", upper)
    certs(tmp_path, lower, upper)
    own, *above = x509.load_pem_x509_certificates((tmp_path / "n1.pem").read_bytes())
    assert (own.not_valid_after_utc, above) == (
        upper.certificate.not_valid_after_utc,
        [lower.certificate, upper.certificate],
    )
    Certificates(tmp_path / "n1.pem", tmp_path / "n1-key.pem", bundle(tmp_path / "root.pem", root), "n1")


def test_certs_command_warns_if_the_ca_file_would_also_trust_sibling_cas(tmp_path):
    root = Foreign("root")
    ours = Foreign("ours", root)
    assert "only the signing CA" in certs(tmp_path, ours, root).stderr
    assert certs(tmp_path, ours).stderr == ""
    assert certs(tmp_path, root, Foreign("former root")).stderr == ""


@pytest.mark.parametrize(
    ("flaw", "words"),
    [
        ({"is_authority": False}, "lacks CA:TRUE"),
        ({"more": x509.NameConstraints([x509.DNSName("example.com")], None)}, "nameConstraints"),
        ({"more": x509.ExtendedKeyUsage([x509.ExtendedKeyUsageOID.SERVER_AUTH])}, "clientAuth"),
        ({"days": -1}, "expired"),
    ],
)
def test_certs_command_explains_why_a_ca_is_unusable_and_writes_nothing(tmp_path, flaw, words):
    assert words in certs(tmp_path, Foreign("mid", Foreign("root"), **flaw), code=1).stderr
    assert sorted(path.name for path in tmp_path.iterdir()) == ["ca-key.pem", "ca.pem"]


@pytest.mark.parametrize(
    ("common_name", "listed", "kept"),
    [
        ("n1.dkv.example", None, ["n1.dkv.example"]),
        ("n1.dkv.example", x509.IPAddress(ipaddress.ip_address("192.0.2.1")), ["n1.dkv.example"]),
        ("n1.dkv.example", x509.DNSName("db1.example"), ["db1.example"]),
        ("n1", None, []),
        ("Our first node", None, []),
    ],
)
def test_renewing_a_certificate_keeps_a_host_name_given_only_as_the_common_name(tmp_path, common_name, listed, kept):
    root = Foreign("root")
    names = listed and x509.SubjectAlternativeName([listed])
    bundle(tmp_path / "n1.pem", Foreign(common_name, root, is_authority=False, more=names))
    certs(tmp_path, root)
    made = x509.load_pem_x509_certificate((tmp_path / "n1.pem").read_bytes())
    hosts = made.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    assert hosts.get_values_for_type(x509.DNSName) == ["n1", *kept, "localhost"]


def test_an_encrypted_key_is_refused_without_asking_for_its_password(tmp_path, capfd):
    root = Foreign("root")
    leaf, key = root.leaf("n1"), tmp_path / "n1-key.pem"
    key.write_bytes(leaf.key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, BestAvailableEncryption(b"sesame")))
    with pytest.raises(StartupError, match=r"--tls-key .*n1-key\.pem: the key is encrypted\."):
        Certificates(bundle(tmp_path / "n1.pem", leaf), key, bundle(tmp_path / "ca.pem", root), "n1")
    assert capfd.readouterr() == ("", "")

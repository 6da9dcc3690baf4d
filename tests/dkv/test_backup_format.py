"""The bytes of a backup: whatever is cut or changed is refused."""

import io
import zlib

import pytest

from dkv import backup_format
from dkv.backup_format import BadBackup, Manifest

MANIFEST = Manifest(
    cluster="c1", node="n2", version="1", created_ms=0, revision=7, keys=2, feature_level=2, checkpoint_bytes=10
)
BACKUP = b"".join(backup_format.encode(MANIFEST, [b"check", b"point"]))


def check(data):
    return backup_format.check(io.BytesIO(data).read)


def test_what_was_written_is_read():
    manifest, checkpoint_at, size_bytes = check(BACKUP)
    assert manifest == MANIFEST
    assert BACKUP[checkpoint_at:].startswith(b"checkpoint")
    assert size_bytes == len(BACKUP) == backup_format.size_of(MANIFEST)


def test_every_cut_is_refused():
    for length in range(len(BACKUP)):
        with pytest.raises(BadBackup, match="cut short" if length else "empty"):
            check(BACKUP[:length])


def test_every_changed_bit_is_refused_and_none_is_taken_for_a_newer_format():
    for bit in range(8 * len(BACKUP)):
        with pytest.raises(BadBackup, match=r"damaged|cut short|does not begin"):
            check((int.from_bytes(BACKUP) ^ 1 << bit).to_bytes(len(BACKUP)))


def test_nothing_may_follow():
    with pytest.raises(BadBackup, match="goes on"):
        check(BACKUP + b"\n")


def test_a_newer_format_is_named():
    prologue = b"dkv-back\x63\0\0\0\0\0\0\0"
    with pytest.raises(BadBackup, match="newer dkv: it has format 99"):
        check(prologue + zlib.crc32(prologue).to_bytes(4, "little"))

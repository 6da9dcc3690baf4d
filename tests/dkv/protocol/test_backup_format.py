"""The bytes of a backup: whatever is cut or changed is refused."""

import asyncio
import io
import zlib

import pytest

from dkv.protocol import backup_format
from dkv.protocol.backup_format import BadBackup, Manifest
from tests.dkv.protocol.chunks import one_by_one

MANIFEST = Manifest(
    cluster="c1", node="n2", version="1", created_ms=0, revision=7, keys=2, feature_level=2, checkpoint_bytes=10
)


async def encoded(manifest, chunks):
    return b"".join([chunk async for chunk in backup_format.encode(manifest, one_by_one(chunks))])


@pytest.fixture
def backup():
    return asyncio.run(encoded(MANIFEST, [b"check", b"point"]))


def check(data):
    return backup_format.Reader(io.BytesIO(data).read).check()


def test_a_written_backup_reads_back_with_the_same_manifest_and_body(backup):
    assert check(backup) == (MANIFEST, backup_format.FORMAT, len(backup))
    assert list(backup_format.Reader(io.BytesIO(backup).read).body(lambda *told: None)) == [b"checkpoint"]
    assert len(backup) == backup_format.size_of(MANIFEST)


def test_a_backup_truncated_at_any_length_is_refused(backup):
    for length in range(len(backup)):
        with pytest.raises(BadBackup, match="cut short" if length else "empty"):
            check(backup[:length])


def test_any_flipped_bit_in_a_backup_is_reported_as_damage_not_as_a_newer_format(backup):
    for bit in range(8 * len(backup)):
        with pytest.raises(BadBackup, match=r"damaged|cut short|does not begin"):
            check((int.from_bytes(backup) ^ 1 << bit).to_bytes(len(backup)))


def test_a_backup_with_trailing_bytes_is_refused(backup):
    with pytest.raises(BadBackup, match="continues after"):
        check(backup + b"\n")


def test_a_backup_in_a_newer_format_is_refused_with_its_format_number():
    prologue = b"dkv-back\x63\0\0\0\0\0\0\0"
    with pytest.raises(BadBackup, match="newer dkv: it has format 99"):
        check(prologue + zlib.crc32(prologue).to_bytes(4, "little"))

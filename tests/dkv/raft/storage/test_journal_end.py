"""When the end of a journal is whole, and what a block costs that cannot be read."""

import pytest

from dkv.raft.contracts import Damaged, Entry
from dkv.raft.storage import journal
from dkv.raft.storage.journal import BLOCK_BYTES
from dkv.raft.storage.log_files import JOURNAL
from tests.sim.crashes import twin_of
from tests.sim.files import new_directory, storage_on

SALT, GENERATION, JOURNALED = 7, 5, (4, 9)


def half(picture):
    """A block for each letter: a digit is that record of the generation, ``j`` the last one of the generation before,
    ``f`` a filler, ``t`` the torn record 3, ``.`` zeros, and ``?`` unreadable."""

    def block(letter, at):
        if letter in ".?":
            return bytes(BLOCK_BYTES)
        key = {"j": JOURNALED, "f": (0, 0), "t": (GENERATION, 3)}.get(letter) or (GENERATION, int(letter))
        return journal.encode(SALT + (letter == "t"), *key, at, b"")

    return b"".join(block(letter, number * BLOCK_BYTES) for number, letter in enumerate(picture))


@pytest.mark.parametrize(
    ("first", "second", "is_whole"),
    [
        ("012...", "012...", True),
        # What a crash leaves.
        ("012t..", "012t..", True),
        ("0123..", "012t..", True),
        ("0....j", ".....j", True),
        (".....j", ".....j", True),
        # One bad block.
        ("0.2...", "012...", True),
        ("01....", "012...", True),
        ("012?..", "012...", True),
        ("0fffff", ".fffff", True),
        # A run of zeros that ends before the second copy of the last record.
        ("012...", "..2...", True),
        # A run of zeros that may have taken both copies of what followed, unless a filler says otherwise.
        ("012...", "......", False),
        ("......", "012...", False),
        ("0.....", "......", False),
        ("0.....", ".....j", False),
        ("......", ".....j", False),
        ("012fff", "......", True),
        ("......", "012fff", True),
        ("012345", "......", True),
        # The same, if it began within the records. Only the last two count: a crash can explain one missing copy.
        ("012...", "0.....", False),
        ("0123..", "01....", False),
        ("01...j", ".....j", False),
        ("0123..", "012...", True),
        # Two kinds of damage that may have met at the next record.
        ("012?..", "012?..", False),
        ("012?..", "012t..", False),
        ("0.2t..", "012t..", False),
        ("0.2t..", "012f..", True),
    ],
)
def test_the_journals_end_counts_as_intact_only_if_its_two_copies_prove_it(first, second, is_whole):
    data = half(first) + half(second)
    unreadable = [number * BLOCK_BYTES for number, letter in enumerate(first + second) if letter == "?"]
    doubt = journal.doubt_about_end(data, unreadable, SALT, journal.scan(data, SALT), GENERATION, JOURNALED)
    assert (doubt == "") == is_whole, doubt


@pytest.mark.parametrize("block", range(16))
def test_an_unreadable_journal_block_is_repaired_from_the_second_copy(tmp_path, block):
    files = new_directory(b"n1", SALT, 16 * BLOCK_BYTES)
    storage = storage_on(files)
    storage.found_group(1, ["n1.00000001"])
    storage.group(1).append(Entry(b"\0" + bytes(range(256)) * 20, 2, 0))
    storage.commit()
    files.make_unreadable(JOURNAL, block * BLOCK_BYTES)
    again = storage_on(files)
    assert (twin_of(again), again.repairs) == (twin_of(storage), 1)
    again.commit()
    assert storage_on(files).repairs == 0, "the first commit has put a new file in its place"


@pytest.mark.parametrize(
    ("data", "message"),
    [(None, "journal is missing"), (b"", "has 0 bytes instead of"), (b"abc", "has 3 bytes instead of")],
)
def test_a_missing_or_truncated_journal_is_reported_as_what_it_is(data, message):
    files = new_directory(b"n1", SALT, 16 * BLOCK_BYTES)
    files.damage(JOURNAL, data)
    with pytest.raises(Damaged, match=message):
        storage_on(files)


@pytest.mark.parametrize(
    ("data", "is_foreign"),
    [(2 * half("012fff"), True), (half("012fff"), True), (bytes(12 * BLOCK_BYTES), False), (b"", False)],
    ids=["whole", "half copied", "zeros", "empty"],
)
def test_a_journal_whose_records_all_have_a_different_salt_is_detected_as_another_nodes_file(data, is_foreign):
    assert journal.is_foreign(data, SALT + 2) == is_foreign
    assert not journal.is_foreign(data, SALT)

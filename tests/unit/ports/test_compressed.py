"""Compressed inputs: every format, from files and pipes, whole, damaged and beyond the limits."""

import bz2
import gzip
import io
import lzma
import random

import pytest

from gridctl.ports import compressed
from gridctl.ports.compressed import UnreadableArchive, open_decompressed, zstd

PACKERS = {"gzip": gzip.compress, "bzip2": bz2.compress, "xz": lzma.compress, "zstd": zstd.compress}
every_format = pytest.mark.parametrize("pack", PACKERS.values(), ids=PACKERS)


class Pipe(io.RawIOBase):
    """Cannot seek, and gives its first bytes one by one."""

    def __init__(self, data):
        self._data = io.BytesIO(data)

    def read(self, size):
        return self._data.read(1 if self._data.tell() < 20 else size)


def log(lines, seed=0):
    draw = random.Random(seed).random
    return b"".join(b"[%d.%06d] step %d loss %f\n" % (n, draw() * 1e6, n, draw()) for n in range(lines))


def read_until_error(data):
    file, got = open_decompressed(io.BytesIO(data), "a.log"), []
    with pytest.raises(UnreadableArchive, match=r"^a\.log: ") as raised:
        got.extend(iter(lambda: file.read(1 << 20), b""))
    with pytest.raises(UnreadableArchive):
        file.readline()
    return b"".join(got), raised.value


@pytest.mark.parametrize("pack", [bytes, *PACKERS.values()], ids=["plain", *PACKERS])
@pytest.mark.parametrize("source", [io.BytesIO, Pipe])
def test_concatenated_streams_of_any_size_come_back_whole(pack, source):
    text, draw = log(6000), random.Random(1)
    for _ in range(8):
        parts = [text[: draw.choice([0, 1, 9, 65536, 131072, draw.randrange(len(text))])] for _ in range(2)]
        file = open_decompressed(source(b"".join(map(pack, parts))), "a.log")
        assert file.readline() + file.read(70000) + file.read() == b"".join(parts)


def test_a_plain_file_is_returned_itself_even_if_it_begins_like_bzip2():
    file = io.BytesIO(b"BZh9 is a host\n")
    assert open_decompressed(file, "a.log") is file
    assert file.tell() == 0


def test_padding_and_a_skippable_frame_are_no_damage():
    skip = b"\x50\x2a\x4d\x18\x04\0\0\0abcd"
    for data in (skip + zstd.compress(b"ab"), lzma.compress(b"a") + bytes(40000) + lzma.compress(b"b")):
        assert open_decompressed(io.BytesIO(data), "a.log").read() == b"ab"


@every_format
def test_damage_is_reported_after_what_precedes_it(pack):
    first, second = log(50), log(3000, seed=1)
    packed = pack(second)
    flipped = packed[:3] + bytes([packed[3] ^ 0xFF]) + packed[4:]
    for rest, word in ((packed[:-1], "truncated"), (packed[:900], "truncated"), (flipped, "corrupt")):
        got, error = read_until_error(pack(first) + rest)
        assert got.startswith(first)
        assert (first + second).startswith(got)
        assert word in error.problem
        assert not error.beyond_limit


@pytest.mark.costly
@every_format
def test_a_bomb_is_refused_before_its_first_byte(pack):
    got, error = read_until_error(pack(log(20)) + pack(b"\n" * (8 << 20)) * 400)
    assert (got, error.beyond_limit) == (b"", True)


def test_a_repetitive_log_passes_but_earns_a_later_bomb_nothing(monkeypatch):
    monkeypatch.setattr(compressed, "UNPACKED_FREE_BYTES", 4 << 20)
    text = b"".join(line * 30 for line in log(10_000).splitlines(keepends=True))
    assert len(text) > 2 * compressed.UNPACKED_FREE_BYTES
    got, error = read_until_error(gzip.compress(text, 1) + gzip.compress(bytes(16 << 20)))
    assert got.startswith(text)
    assert error.beyond_limit


def test_a_huge_window_is_refused():
    packer = zstd.ZstdCompressor(options={zstd.CompressionParameter.window_log: 30})
    wide_xz = lzma.compress(b"a", filters=[{"id": lzma.FILTER_LZMA2, "dict_size": 192 << 20, "preset": 0}])
    for data in (packer.compress(b"a") + packer.flush(), wide_xz):
        assert "window is larger than the limit of 128 MiB" in read_until_error(data)[1].problem

"""Open the inputs of `gridctl diagnose`. Small ones stay in memory; large ones are reread on demand.

At most `HELD_BYTES` are in memory for all inputs together. A larger input that cannot be reread (a pipe) is
copied to an anonymous temporary file.
"""

import codecs
import io
import os
import stat
import sys
import tempfile
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import BinaryIO, cast

from gridagent.signals.lines import strip_colours
from gridctl.errors import ConfigError
from gridctl.model.diagnosis import WHOLE_CHARS_MAX, InputText

HELD_BYTES = 32 << 20
_BLOCK_BYTES = 128 << 10
_MARK_BYTES = 4  #: the longest byte order mark


@contextmanager
def open_inputs(paths: Iterable[Path]) -> Iterator[list[InputText]]:
    """Open files as inputs, readable until the context exits; "-" is standard input.

    Raises `OSError` if a file cannot be read, `ConfigError` if there is no space for a large pipe.
    A growing file is read only up to its initial size.
    """
    with ExitStack() as closing:
        loader = _Loader(closing)
        yield [loader.load(path) for path in paths]


class _Loader:
    def __init__(self, closing: ExitStack) -> None:
        self._closing = closing
        self._free_bytes = HELD_BYTES

    def load(self, path: Path) -> InputText:
        if str(path) == "-":
            return self._load(str(path), sys.stdin.buffer, None)
        with path.open("rb") as file:
            return self._load(str(path), file, path)

    def _load(self, name: str, file: BinaryIO, path: Path | None) -> InputText:
        rereadable = _is_regular(file)
        begin = file.tell() if rereadable else 0
        first = file.read(self._free_bytes + 1)
        if len(first) <= self._free_bytes:
            self._free_bytes -= len(first)
            return InputText(name, strip_colours(first.decode(_encoding(first), errors="replace")))
        if not rereadable:
            file = self._copy_to_temp(name, first, file)
            return InputText(name, _pieces_of(file, 0, file.tell()))
        end = os.fstat(file.fileno()).st_size
        return InputText(name, _pieces_of_file(path, end) if path else _pieces_of(file, begin, end))

    def _copy_to_temp(self, name: str, first: bytes, file: BinaryIO) -> BinaryIO:
        try:
            copy = tempfile.TemporaryFile(prefix="gridctl-diagnose-")  # noqa: SIM115
            self._closing.callback(copy.close)
            copy.write(first)
            while block := file.read(_BLOCK_BYTES):
                copy.write(block)
            copy.flush()
        except OSError as error:
            raise ConfigError(
                f"{name} is a pipe of more than {HELD_BYTES >> 20} MiB and cannot be buffered in "
                f"{tempfile.gettempdir()} ({error.strerror}): set TMPDIR to a folder with enough space, "
                "or save the input and pass the file"
            ) from None
        return cast(BinaryIO, copy)


def _is_regular(file: BinaryIO) -> bool:
    try:
        return stat.S_ISREG(os.fstat(file.fileno()).st_mode)
    except io.UnsupportedOperation:  # no file descriptor
        return False


def _pieces_of_file(path: Path, size_bytes: int) -> Callable[[], Iterator[str]]:
    """Return a reader that reopens the file each time: thousands of logs would exceed the open-file limit."""

    def pieces() -> Iterator[str]:
        with path.open("rb") as file:
            yield from _pieces_of(file, 0, size_bytes)()

    return pieces


def _pieces_of(file: BinaryIO, begin: int, end: int) -> Callable[[], Iterator[str]]:
    """Return a reader that reads by offset, so that several passes can run at once."""

    def blocks() -> Iterator[bytes]:
        for at in range(begin, end, _BLOCK_BYTES):
            yield os.pread(file.fileno(), min(_BLOCK_BYTES, end - at), at)

    return lambda: whole_lines(blocks())


def whole_lines(blocks: Iterable[bytes]) -> Iterator[str]:
    """Yield text in pieces that end at a line end; a line longer than `WHOLE_CHARS_MAX` is truncated.

    Decodes UTF-8 unless a byte order mark names another encoding, and strips terminal colours.
    """
    yield from filter(None, map(strip_colours, _split_at_line_ends(_decoded(blocks))))


def _split_at_line_ends(blocks: Iterable[str]) -> Iterator[str]:
    held: list[str] = []
    held_chars = 0
    for block in blocks:
        split = block.rfind("\n") + 1
        if split:
            yield "".join([*held, block[:split]])
            held, held_chars = [], 0
        if split < len(block) and held_chars <= WHOLE_CHARS_MAX:
            held.append(block[split:])
            held_chars += len(block) - split
    if held:
        yield "".join(held)


def _encoding(first: bytes) -> str:
    """Return UTF-8, or the encoding of a byte order mark as written by Windows tools and serial loggers."""
    if first.startswith((codecs.BOM_UTF32_LE, codecs.BOM_UTF32_BE)):
        return "utf-32"
    return "utf-16" if first.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)) else "utf-8-sig"


def _decoded(blocks: Iterable[bytes]) -> Iterator[str]:
    blocks = iter(blocks)
    first = b""
    for block in blocks:
        first += block
        if len(first) >= _MARK_BYTES:
            break
    decoder = codecs.getincrementaldecoder(_encoding(first))("replace")
    yield decoder.decode(first)
    for block in blocks:
        yield decoder.decode(block)
    yield decoder.decode(b"", final=True)

"""Open the inputs of `gridctl diagnose`. Small ones stay in memory; large ones are reread on demand.

At most `HELD_BYTES` are in memory for all inputs together. A larger input that cannot be reread (a pipe or
an archive) is copied to an anonymous temporary file.
"""

import io
import os
import re
import stat
import sys
import tempfile
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from itertools import chain, islice
from pathlib import Path
from typing import BinaryIO, cast

from gridagent.common.signals.lines import strip_colours
from gridctl.common.decoding import decode_log
from gridctl.errors import ConfigError
from gridctl.model.health.diagnosis import WHOLE_CHARS_MAX, DamagedInput, DumpInput, InputText, TraceInput
from gridctl.ports.bundles import archive_kind, members
from gridctl.ports.compressed import UnreadableArchive, open_decompressed
from gridctl.ports.dumps import DumpReader, is_dump
from gridctl.ports.traces import is_trace, read_trace

HELD_BYTES = 32 << 20
SPOOL_BYTES_MAX = 16 << 30
FILES_MAX = 65_536
#: Of one dump of the flight recorder, or one trace.
WHOLE_BYTES_MAX = 64 << 20
_CONTROL = re.compile(r"[\x01-\x07\x0e-\x1a\x1c-\x1f]")
_LONE_CR = re.compile(r"\r+(?=[^\r])")
_BLOCK_BYTES = 128 << 10


@contextmanager
def open_inputs(paths: Iterable[Path]) -> Iterator[list[InputText]]:
    """Open files as inputs, readable until the context exits; "-" is standard input.

    Compressed files are unpacked, and each file in a folder, tar or zip archive is an input of its own.
    Raises `OSError` if a file cannot be read, `ConfigError` beyond a limit or without temporary space.
    A growing file is read only up to its initial size.
    """
    with ExitStack() as closing:
        loader = _Loader(closing)
        inputs = list(islice((one for path in paths for one in loader.load(path)), FILES_MAX + 1))
        if len(inputs) > FILES_MAX:
            raise ConfigError(f"more than {FILES_MAX} files to read; pass those of the nodes in question")
        yield inputs


class _Loader:
    def __init__(self, closing: ExitStack) -> None:
        self._closing = closing
        self._free_bytes = HELD_BYTES
        self._spool: BinaryIO | None = None
        self._dumps = closing.enter_context(DumpReader())

    def load(self, path: Path) -> Iterator[InputText]:
        if str(path) == "-":
            yield from self._load(str(path), sys.stdin.buffer, None)
        elif path.is_dir():
            files = sorted(islice(filter(Path.is_file, path.rglob("*")), FILES_MAX + 1))
            yield from (
                (one for file in files for one in self.load(file)) if files else [InputText(str(path), "")]
            )
        else:
            with path.open("rb") as file:
                yield from self._load(str(path), file, path)

    def _load(self, name: str, packed: BinaryIO, path: Path | None) -> Iterator[InputText]:
        file = open_decompressed(packed, name)
        rereadable = file is packed and _is_regular(file)
        begin = file.tell() if rereadable else 0
        problems: list[str] = []
        blocks = _blocks(file, problems)
        first = next(blocks, b"")
        if (kind := archive_kind(first)) is None:
            yield self._text(
                name, chain([first], blocks), problems, (file, begin, path) if rereadable else None
            )
            return
        with self._temporary(name) as copy:
            self._write(name, copy, chain([first], blocks))
            for member, content in members(kind, copy, name, problems):
                damage: list[str] = []
                yield self._text(member, _blocks(open_decompressed(content, member), damage), damage, None)
        if problems:
            yield DamagedInput(name, "", problems[0])

    def _text(
        self,
        name: str,
        blocks: Iterator[bytes],
        problems: list[str],
        regular: tuple[BinaryIO, int, Path | None] | None,
    ) -> InputText:
        """Return one input. `regular`: the file, offset and path from which it can be read again."""
        held = bytearray(next(blocks, b""))
        if is_dump(held) or is_trace(held):
            while len(held) <= WHOLE_BYTES_MAX and (block := next(blocks, b"")):
                held += block
            if found := self._structured(name, bytes(held)):
                return found
        if _is_binary(bytes(held[:_BLOCK_BYTES])):
            return DamagedInput(
                name, "", "it is not text; pass what its tool prints, as `journalctl -k` does"
            )
        while len(held) <= self._free_bytes and (block := next(blocks, b"")):
            held += block
        text: str | Callable[[], Iterator[str]]
        if len(held) <= self._free_bytes:
            self._free_bytes -= len(held)
            text = strip_colours("".join(decode_log([bytes(held)])))
        elif regular is None:
            spool = self._spool = self._spool or self._closing.enter_context(self._temporary(name))
            begin = spool.tell()
            self._write(name, spool, chain([held], blocks))
            text = _pieces_of(spool, begin, spool.tell())
        else:
            file, begin, path = regular
            end = os.fstat(file.fileno()).st_size
            text = _pieces_of_file(path, end) if path else _pieces_of(file, begin, end)
        return DamagedInput(name, text, problems[0]) if problems else InputText(name, text)

    def _structured(self, name: str, data: bytes) -> InputText | None:
        """Return a dump or a trace; None for JSON that is neither, or that has other text around it."""
        try:
            if len(data) > WHOLE_BYTES_MAX:
                raise ValueError(f"it is larger than {WHOLE_BYTES_MAX >> 20} MiB")
            if is_trace(data):
                return TraceInput(name, "", read_trace(data))
            return DumpInput(name, "", self._dumps.read(data))
        except ValueError as error:
            return None if data.lstrip().startswith(b"{") else DamagedInput(name, "", str(error))

    def _temporary(self, name: str) -> BinaryIO:
        try:
            return cast(BinaryIO, tempfile.TemporaryFile(prefix="gridctl-diagnose-"))
        except OSError as error:
            raise _no_space(name, error) from error

    def _write(self, name: str, copy: BinaryIO, blocks: Iterable[bytes | bytearray]) -> None:
        try:
            for block in blocks:
                copy.write(block)
                if copy.tell() > SPOOL_BYTES_MAX:
                    raise ConfigError(
                        f"{name}: pipes and archives may hold {SPOOL_BYTES_MAX >> 30} GiB in all; "
                        "save or unpack the input, and pass the file"
                    )
            copy.flush()
        except OSError as error:
            raise _no_space(name, error) from error


def _no_space(name: str, error: OSError) -> ConfigError:
    return ConfigError(
        f"{name} cannot be buffered in {tempfile.gettempdir()} ({error.strerror}): "
        "set TMPDIR to a folder with enough space, or save or unpack the input and pass the file"
    )


def _blocks(file: BinaryIO, problems: list[str]) -> Iterator[bytes]:
    """Yield a file's content. If it is a damaged archive, yield what precedes the damage, and note why."""
    try:
        while block := file.read(_BLOCK_BYTES):
            yield block
    except UnreadableArchive as error:
        if error.beyond_limit:
            raise
        problems.append(error.problem)


def _is_binary(first: bytes) -> bool:
    """Return whether a file's beginning has too many control characters. A crash leaves NULs in a log."""
    text = "".join(decode_log([first])).replace("\0", "")
    return 20 * len(_CONTROL.findall(text)) > max(len(text), 100)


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
    yield from filter(None, map(strip_colours, _split_at_line_ends(decode_log(blocks))))


def _split_at_line_ends(blocks: Iterable[str]) -> Iterator[str]:
    held: list[str] = []
    held_chars = 0
    for block in blocks:
        if "\n" not in block and "\r" in block:  # lines that end in CR; the last may be half of a CRLF
            block = _LONE_CR.sub("\n", block) if len(block) > _BLOCK_BYTES // 8 else block
        split = block.rfind("\n") + 1
        if split:
            yield "".join([*held, block[:split]])
            held, held_chars = [], 0
        if split < len(block) and held_chars <= WHOLE_CHARS_MAX:
            held.append(block[split:])
            held_chars += len(block) - split
    if held:
        yield "".join(held)

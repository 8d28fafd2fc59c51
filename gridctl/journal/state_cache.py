"""Save the state that is folded from a long journal, so that a controller starts without folding it again.

The journal stays the truth. The cache is used only by the very code that wrote it, and only if every byte
of the journal that it covers is unchanged. It is never made from a running controller's state, which also
holds what was not journaled.
"""

import gc
import logging
import os
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import cache
from pathlib import Path

import msgspec
from blake3 import blake3

from gridagent.common import journal
from gridctl.home import Home
from gridctl.journal import object_graph
from gridctl.journal.folded import FoldedState
from gridctl.trust import write_file

#: The cache is written once the journal has grown by this much, which takes under a second to fold.
UNSAVED_BYTES_MAX = 4 << 20
_HEADER_BYTES_MAX = 1024
#: Large, because the hashing thread waits for the GIL after each block.
_BLOCK_BYTES = 16 << 20

log = logging.getLogger("gridctl.control")


class _Header(msgspec.Struct, frozen=True, kw_only=True):
    """The first line of the cache. The state follows it."""

    code_digest: str
    position: journal.Position  #: up to where the journal is folded
    journal_digest: str  #: of the bytes before `position`
    checksum: str  #: of `position` and the state


def fold_journal(home: Home) -> FoldedState:
    """Return the state of the whole journal, and update the cache if that is worth it.

    Raises:
        JournalDamaged: The journal's chain is broken.
    """
    with _without_garbage_collection():
        state, start, digest = _load(home) or (FoldedState(), journal.Position(), blake3())
        end = start
        for record, line in journal.read_from(home.journal, start):
            state.take(record)
            digest.update(line)
            end = journal.Position(record.seq, record.hash, end.offset_bytes + len(line))
        if end.offset_bytes - start.offset_bytes >= UNSAVED_BYTES_MAX:
            _save(home.state_cache, state, end, digest.hexdigest())
        if end.offset_bytes >= UNSAVED_BYTES_MAX:
            gc.freeze()  # or the collector would catch up on all of it at once
    return state


def refresh(home: Home) -> None:
    """Bring the cache up to date. This needs no lock, so it can run beside the controller."""
    try:
        if sum(path.stat().st_size for path in journal.segments(home.journal)) >= UNSAVED_BYTES_MAX:
            fold_journal(home)
    except (journal.JournalDamaged, OSError) as error:
        log.warning("%s was not updated: %s", home.state_cache, error)


def _load(home: Home) -> tuple[FoldedState, journal.Position, blake3] | None:
    """Return the saved state, its position, and the digest up to there; None without a usable cache."""
    try:
        # Unbuffered, since a buffer would copy the whole state once more.
        with home.state_cache.open("rb", buffering=0) as file, ThreadPoolExecutor(1) as pool:
            if os.fstat(file.fileno()).st_uid != os.geteuid():
                raise ValueError("it belongs to another user")
            header = msgspec.json.decode(file.readline(_HEADER_BYTES_MAX), type=_Header)
            if header.code_digest != _code_digest():
                raise ValueError("another version of gridctl wrote it")
            # Hashing releases the GIL, so it runs beside the decoding.
            hashing = pool.submit(_digest_of_first, home.journal, header.position.offset_bytes)
            body = file.read()
            if header.checksum != _checksum(header.position, body):
                raise ValueError("it is damaged")
            state = object_graph.decode(body)
        digest = hashing.result()
        if header.journal_digest != digest.hexdigest():
            raise ValueError("it does not match the journal")
        return state, header.position, digest
    except FileNotFoundError:
        return None
    except (OSError, TypeError, ValueError, msgspec.DecodeError) as error:
        log.info("reading the whole journal, and not %s: %s", home.state_cache, error)
        return None


def _save(path: Path, state: FoldedState, position: journal.Position, journal_digest: str) -> None:
    try:
        body = object_graph.encode(state)
        header = _Header(
            code_digest=_code_digest(),
            position=position,
            journal_digest=journal_digest,
            checksum=_checksum(position, body),
        )
        for unfinished in path.parent.glob(f"{path.name}.*.part"):  # of a writer that was killed
            unfinished.unlink(missing_ok=True)
        write_file(path, msgspec.json.encode(header) + b"\n" + body, 0o600)
    except (OSError, TypeError, RecursionError) as error:
        log.warning("%s was not written, so the controller's next start takes longer: %s", path, error)


def _checksum(position: journal.Position, body: bytes) -> str:
    return blake3(msgspec.json.encode(position)).update(body).hexdigest()


def _digest_of_first(folder: Path, count_bytes: int) -> blake3:
    """Hash the first bytes of the journal, or all if it has fewer."""
    digest = blake3()
    block = memoryview(bytearray(min(count_bytes, _BLOCK_BYTES)))
    for path in journal.segments(folder):
        with path.open("rb", buffering=0) as file:
            while read_bytes := file.readinto(block[:count_bytes]):
                digest.update(block[:read_bytes])
                count_bytes -= read_bytes
    return digest


@cache
def _code_digest() -> str:
    """Hash both packages with their tables. A version number would miss an edited or unreleased fold."""
    digest = blake3()
    for package in (Path(__file__).parents[1], Path(journal.__file__).parents[1]):
        for folder, subfolders, names in os.walk(package):
            subfolders[:] = sorted(set(subfolders) - {"__pycache__"})
            for name in sorted(names):
                digest.update(Path(folder, name).read_bytes())
    return digest.hexdigest()


@contextmanager
def _without_garbage_collection() -> Iterator[None]:
    """Pause the collector, which would scan the growing state again and again, and find no cycle."""
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()

"""Carry a framework's own saves through a bucket, for a job of one node.

Each upload is saves/JOB_ID/TIME/, with the files in numbered pieces and then their `listing`. All are sealed.
"""

import contextlib
import os
import shutil
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import msgspec

from gridagent.common.buckets import delete_all
from gridagent.inject.framework_saves import saves
from gridctl.common.folder_log import BucketError, bucket_errors, open_folder_bucket
from gridctl.common.sealing import Seal, WrongSecret
from gridctl.launch.notices import say

_PIECE_BYTES, _THREADS = 16 << 20, 8
_LOOK_S = 0.5
_LISTING = "listing"


class _Listing(msgspec.Struct):
    folder: str  #: where the saves were made
    index: bytes
    sizes_bytes: dict[str, int]  #: of each file, by its path below the folder
    modified_ns: dict[str, int]  #: of the files and of their folders; a resume compares these

    def pieces(self) -> list[tuple[str, int]]:
        """Return each piece's file and offset."""
        return [(name, at) for name, size in self.sizes_bytes.items() for at in range(0, size, _PIECE_BYTES)]


class BucketSaves:
    """Fetches the newest save into `folder`, unless that has it. Raises `OSError`.

    From `start` until `close`, it uploads each new save in a thread of its own.
    """

    def __init__(self, url: str, job_id: str, secret: str, folder: Path) -> None:
        self.folder = folder
        self._url = url
        self._store = open_folder_bucket(url)
        self._prefix = f"saves/{job_id}"
        self._seal = Seal(secret)
        self._problem = ""
        self._is_closing = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)
        folder.mkdir(mode=0o700, exist_ok=True)
        listings = (path for path in self._paths() if path.endswith(f"/{_LISTING}"))
        self._stored_ms = max((int(path.split("/")[-2]) for path in listings), default=0)
        if self._stored_ms > self._newest_ms():
            self._download(f"{self._prefix}/{self._stored_ms}")

    @property
    def has_save(self) -> bool:
        return bool(self._newest_ms())

    def start(self) -> None:
        self._thread.start()

    def close(self, *, has_finished: bool) -> str:
        """Upload the last save. Return why this node has the only copy of it, or "". Never raises."""
        self._is_closing.set()
        self._thread.join()
        try:
            if has_finished:
                self._remove(keep="")
            else:
                self._upload_newest()
        except OSError as error:
            return "" if has_finished else str(error)
        return ""

    def _newest_ms(self) -> int:
        return round(saves.newest_save_unix_s(str(self.folder)) * 1000)

    def _run(self) -> None:
        while not self._is_closing.wait(_LOOK_S):
            try:
                self._upload_newest()
                self._problem = ""
            except FileNotFoundError:  # the next save has replaced it
                pass
            except OSError as error:
                if not self._problem:
                    say(f"the job trains on, but its saves are not stored now: {error}")
                self._problem = str(error)

    def _upload_newest(self) -> None:
        if (newest_ms := self._newest_ms()) == self._stored_ms:
            return
        prefix = f"{self._prefix}/{newest_ms}"
        if newest_ms:  # else a rank has found the last save unusable, and has dropped it
            self._upload(prefix)
        self._stored_ms = newest_ms
        self._remove(keep=f"{prefix}/")

    def _upload(self, prefix: str) -> None:
        index = (self.folder / saves.INDEX).read_bytes()
        roots = [Path(path) for path in saves.needed_to_resume(str(self.folder), index)]
        found = {path: path.stat() for root in roots for path in (root, *root.rglob("*"))}
        names = {path: str(path.relative_to(self.folder)) for path in found}
        listing = _Listing(
            str(self.folder),
            index,
            {names[path]: one.st_size for path, one in found.items() if not path.is_dir()},
            {names[path]: one.st_mtime_ns for path, one in found.items()},
        )
        with contextlib.ExitStack() as opened:  # so that a newer save cannot take the files away
            files = {
                name: opened.enter_context(open(self.folder / name, "rb")) for name in listing.sizes_bytes
            }

            def put(number: int, piece: tuple[str, int]) -> None:
                self._put(f"{prefix}/{number}", os.pread(files[piece[0]].fileno(), _PIECE_BYTES, piece[1]))

            pieces = listing.pieces()
            if (self.folder / saves.INDEX).read_bytes() != index:  # some files may have been missed
                raise FileNotFoundError
            with ThreadPoolExecutor(_THREADS) as pool:
                list(pool.map(put, range(len(pieces)), pieces))
        self._put(f"{prefix}/{_LISTING}", msgspec.msgpack.encode(listing))

    def _download(self, prefix: str) -> None:
        listing = msgspec.msgpack.decode(self._get(f"{prefix}/{_LISTING}"), type=_Listing)
        shutil.rmtree(self.folder)
        for name in listing.modified_ns:
            path = self.folder / name
            (path.parent if name in listing.sizes_bytes else path).mkdir(parents=True, exist_ok=True)
            path.touch()

        def get(number: int, piece: tuple[str, int]) -> None:
            with open(self.folder / piece[0], "r+b") as file:
                file.seek(piece[1])
                file.write(self._get(f"{prefix}/{number}"))

        pieces = listing.pieces()
        with ThreadPoolExecutor(_THREADS) as pool:
            list(pool.map(get, range(len(pieces)), pieces))
        for name, modified_ns in listing.modified_ns.items():
            os.utime(self.folder / name, ns=(modified_ns, modified_ns))
        saves.write_moved_index(str(self.folder), listing.index, listing.folder)  # last: it shows the save

    def _paths(self) -> list[str]:
        with bucket_errors(self._url):
            return [found["path"] for batch in self._store.list(self._prefix) for found in batch]

    def _remove(self, *, keep: str) -> None:
        old = [path for path in self._paths() if not (keep and path.startswith(keep))]
        with bucket_errors(self._url):
            delete_all(self._store, sorted(old, key=lambda path: not path.endswith(_LISTING)))

    def _put(self, path: str, content: bytes) -> None:
        sealed = self._seal.close(content, path)
        with bucket_errors(self._url):
            self._store.put(path, sealed, use_multipart=False)

    def _get(self, path: str) -> bytes:
        with bucket_errors(self._url):
            sealed = bytes(self._store.get(path).bytes())
        try:
            return self._seal.open(sealed, path)
        except WrongSecret:
            raise BucketError(f"{self._url}/{path} is damaged: `--fresh` begins the job again") from None

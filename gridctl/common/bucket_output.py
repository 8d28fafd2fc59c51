"""A job's kept output in its bucket, as output/JOB/NODE/FILE. It has been redacted on its node."""

import contextlib
from pathlib import Path

from gridagent.common.buckets import delete_all
from gridctl.common.folder_log import bucket_errors, open_folder_bucket


class BucketOutput:
    """Methods raise `OSError`. The constructor raises `UsageError`."""

    def __init__(self, url: str, job: str) -> None:
        self._url = url
        self._store = open_folder_bucket(url)
        self._prefix = f"output/{job}"
        self._uploaded_bytes: dict[str, int] = {}

    def upload(self, folder: Path) -> None:
        """Make the bucket follow a node's folder, whose files only grow."""
        paths = {f"{self._prefix}/{folder.name}/{file.name}": file for file in folder.iterdir()}
        for path, file in paths.items():
            with contextlib.suppress(FileNotFoundError):
                if file.stat().st_size != self._uploaded_bytes.get(path):
                    content = file.read_bytes()
                    with bucket_errors(self._url):
                        self._store.put(path, content, use_multipart=False)
                    self._uploaded_bytes[path] = len(content)
        if gone := sorted(self._uploaded_bytes.keys() - paths.keys()):
            with bucket_errors(self._url):
                delete_all(self._store, gone)
            for path in gone:
                del self._uploaded_bytes[path]

    def download(self, output: Path, name_begins: str) -> None:
        """Fetch what is new of the files whose names begin so, into a folder for each node."""
        with bucket_errors(self._url):
            listed = [entry for batch in self._store.list(self._prefix) for entry in batch]
        for entry in listed:
            node, _, name = entry["path"].removeprefix(f"{self._prefix}/").partition("/")
            if node.startswith(".") or "/" in name or not name.startswith(name_begins):
                continue
            file = output / node / name
            if not file.exists() or file.stat().st_size < entry["size"]:
                with bucket_errors(self._url):
                    content = bytes(self._store.get(entry["path"]).bytes())
                output.mkdir(mode=0o700, exist_ok=True)
                file.parent.mkdir(mode=0o700, exist_ok=True)
                file.write_bytes(content)

"""Unpacks the tests' own fixtures."""

import tarfile
from pathlib import Path


def unpack(file: Path, folder: Path, *, prefix: str = "", kind: str = "data") -> None:
    """Unpack the members whose names begin with `prefix`, through tarfile's filter of this kind."""
    with tarfile.open(file) as archive:
        archive.extraction_filter = getattr(tarfile, f"{kind}_filter", None)  # none before Python 3.11.4
        archive.extractall(folder, [member for member in archive if member.name.startswith(prefix)])

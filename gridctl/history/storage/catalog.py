"""A store's catalog: its files, and how much of the journal is archived.

The single writer replaces it atomically; a reader reads it, then the files that it lists. Files are
immutable. A replaced file is kept for a while, for readers of an older catalog.
"""

from collections.abc import Iterable
from typing import Annotated, Any

import msgspec

from gridagent.common.journal import GENESIS
from gridctl.errors import GridctlError

VERSION = 2
NAME = "catalog.json"
#: How long a replaced file is kept; no query takes longer.
GRACE_S = 900.0


class CatalogError(GridctlError):
    """The catalog cannot be read."""


class NewerCatalog(CatalogError):
    """The catalog needs a newer gridctl."""


#: Keeps a tampered catalog from naming paths outside its store, since listed files are read and deleted.
StorePath = Annotated[str, msgspec.Meta(pattern=r"\A[a-z_]+/[A-Za-z0-9-]+\.parquet\Z")]


class File(msgspec.Struct, frozen=True, kw_only=True):
    """One Parquet file. `first` and `last` are seq for a journal table, otherwise t_unix_s."""

    table: str  #: records, a row table, samples, progress or rises
    path: StorePath  #: relative to the store
    period: str  #: the UTC day (2026-03-01) or month (2026-03) that it covers
    rows: int
    bytes: int
    sha256: str
    first: float
    last: float
    span_s: int = 0  #: time covered by one telemetry row


class Replaced(msgspec.Struct, frozen=True, kw_only=True):
    """A file that was dropped from the catalog at `t_unix_s`."""

    path: StorePath
    t_unix_s: float


class Catalog(msgspec.Struct, frozen=True, kw_only=True):
    """What a store holds. Records up to `sealed_seq`, whose hash is `sealed_hash`, are in Parquet."""

    version: int = VERSION
    generation: int = 0
    sealed_seq: int = 0
    sealed_hash: str = GENESIS
    spooled: int = 0  #: spool files up to this number are in Parquet
    made_by: dict[str, str] = {}  #: row table -> digest of the SELECT that produced its files
    risen: bool = False  #: whether `rises` covers all samples; an earlier version did not compute it
    files: tuple[File, ...] = ()
    replaced: tuple[Replaced, ...] = ()

    def files_for(self, table: str) -> list[File]:
        """Return the files of a table, in order."""
        return sorted((file for file in self.files if file.table == table), key=lambda file: file.first)

    def with_files(self, new: Iterable[File], old: Iterable[File], now_unix_s: float) -> "Catalog":
        """Return the next catalog, with `new` in place of `old`."""
        new = tuple(new)
        # Paths are content-addressed: rewriting the same rows gives the same file.
        made = {file.path for file in new}
        gone = {file.path for file in old} - made
        return msgspec.structs.replace(
            self,
            generation=self.generation + 1,
            files=(*(f for f in self.files if f.path not in gone | made), *new),
            replaced=(
                *(r for r in self.replaced if r.path not in made),
                *(Replaced(path=path, t_unix_s=now_unix_s) for path in sorted(gone)),
            ),
        )


def parse(content: bytes, where: str) -> Catalog:
    """Parse a catalog, migrating older versions. Raises `CatalogError`."""
    try:
        found = msgspec.json.decode(content)
        version = found["version"]
        if not isinstance(version, int) or version < 1:
            raise ValueError(f"version {version!r}")
        if version > VERSION:
            raise NewerCatalog(
                f"{where} has version {version}, this gridctl reads up to {VERSION}: use a newer gridctl"
            )
        while version < VERSION:
            found = _MIGRATIONS[version](found)
            version += 1
        return msgspec.convert(found, Catalog)
    except (msgspec.MsgspecError, LookupError, TypeError, ValueError, UnicodeDecodeError) as error:
        raise CatalogError(
            f"{where} is damaged ({error}); rebuild it with `gridctl history compact --rebuild`"
        ) from None


def serialise(catalog: Catalog) -> bytes:
    """Serialise the catalog."""
    return msgspec.json.encode(catalog)


def _from_1(found: dict[str, Any]) -> dict[str, Any]:
    """Migrate from version 1, which called `period` `day` and had no monthly files."""
    files = [{**file, "period": file["day"]} for file in found.get("files", [])]
    return {**found, "version": 2, "files": files}


_MIGRATIONS = {1: _from_1}

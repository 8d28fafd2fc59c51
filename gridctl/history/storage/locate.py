"""Open the store that a path or URL names."""

from pathlib import Path

from gridctl.history.storage.base import LocalStore, Store


def store_at(where: str) -> Store:
    """Return the store in a directory or at an object storage URL. Raises `StoreError`."""
    if "://" in where:
        from gridctl.history.storage.object_store import ObjectStore

        return ObjectStore(where)
    return LocalStore(Path(where).expanduser())

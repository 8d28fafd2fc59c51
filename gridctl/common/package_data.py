"""Read the data files that ship with gridctl."""

import pkgutil
import tomllib
from typing import TypeVar

import msgspec

T = TypeVar("T")


def package_text(path: str) -> str:
    """Return the text of a file below gridctl/, e.g. "rules/xid.tsv"."""
    content = pkgutil.get_data("gridctl", path)
    assert content is not None, f"{path} is missing from this package"
    return content.decode()


def package_toml(path: str, kind: type[T]) -> T:
    """Return a TOML file below gridctl/ as a `kind`."""
    return msgspec.convert(tomllib.loads(package_text(path)), kind)

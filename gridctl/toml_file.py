"""Read the TOML files that users write. Errors are `ConfigError`s that name the file."""

import tomllib
from pathlib import Path
from typing import Any, TypeVar

import msgspec

from gridctl.errors import ConfigError

T = TypeVar("T")


def read(path: Path) -> tuple[str, dict[str, Any]]:
    """Return a file's text and its table. `FileNotFoundError` is left to the caller."""
    try:
        text = path.read_text(encoding="utf-8-sig")  # Windows editors write a byte order mark
        return text, tomllib.loads(text)
    except FileNotFoundError:
        raise
    except (OSError, UnicodeDecodeError, tomllib.TOMLDecodeError) as error:
        raise ConfigError(f"{path}: {error}") from None


def convert(path: Path, table: dict[str, Any], kind: type[T]) -> T:
    """Return the table that was read from `path` as a `kind`."""
    try:
        return msgspec.convert(table, kind)
    except msgspec.ValidationError as error:
        raise ConfigError(f"{path}: {error}") from None


def load(path: Path, kind: type[T]) -> T:
    """Return a file as a `kind`. `FileNotFoundError` is left to the caller."""
    return convert(path, read(path)[1], kind)

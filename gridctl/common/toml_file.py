"""Read the TOML files that users write, with the agent's loader. Errors are gridctl's `ConfigError`s."""

from collections.abc import Mapping
from pathlib import Path
from typing import TypeVar

from gridagent.common import toml_file
from gridagent.common.toml_file import Document, TomlError
from gridctl.common.decoding import decode
from gridctl.errors import ConfigError

T = TypeVar("T")


def document(path: Path, text: str | None = None) -> Document:
    """Parse a file, or `text` as its content. `FileNotFoundError` is left to the caller."""
    try:
        return Document(path, text, decode)
    except TomlError as error:
        raise ConfigError(str(error)) from None


def checked(file: Document, kind: type[T], elsewhere: Mapping[str, str] | None = None) -> tuple[T, list[str]]:
    """Return a file as a `kind`, and its warnings. `elsewhere`: where keys of other files belong."""
    try:
        return toml_file.convert(file, kind, elsewhere)
    except TomlError as error:
        raise ConfigError(str(error)) from None


def load(path: Path, kind: type[T]) -> T:
    """Return a file as a `kind`. `FileNotFoundError` is left to the caller."""
    return checked(document(path), kind)[0]

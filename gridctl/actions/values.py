"""Parsers for the values of actions. They raise `ValueError`."""

import re
from collections.abc import Callable

from gridctl.actions.verb import Param


def whole(low: int = 0, high: int = 10**9) -> Callable[[str], int]:
    """Return a parser of whole numbers in a range."""

    def parse(text: str) -> int:
        if not (re.fullmatch("[0-9]{1,12}", text) and low <= int(text) <= high):
            raise ValueError(f"expected a whole number from {low} to {high:,}")
        return int(text)

    return parse


def optional(name: str, label: str, parse: Callable[[str], object] = str) -> Param:
    """Return a value that may be left empty, whose option is `--name`."""
    return Param(name, label, f"--{name.replace('_', '-')}", required=False, parse=parse)

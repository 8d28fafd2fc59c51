"""Every action. `catalog.py` lists their modules."""

from importlib import import_module
from shlex import split
from typing import Any

from gridctl.actions.catalog import TOPICS
from gridctl.actions.verb import Verb
from gridctl.errors import UsageError

#: In menu order.
VERBS: tuple[Verb[Any], ...] = tuple(
    verb for topic in TOPICS for verb in import_module(f"gridctl.actions.{topic}").VERBS
)


def find(word: str, on: str) -> Verb[Any] | None:
    """Return the verb of that name for a kind of subject, or None."""
    return next((verb for verb in VERBS if (verb.name, verb.on) == (word, on)), None)


def words(text: str) -> list[str]:
    """Split a command as a shell does. Raises `UsageError` for an unclosed quote."""
    try:
        return split(text)
    except ValueError as error:
        raise UsageError(f"{text[:60]!a}: {error}") from None

"""Every action. To add a topic, list its module here."""

from shlex import split
from typing import Any

from gridctl.actions import (
    attestation,
    cadence,
    checkpoints,
    fabric,
    fixing,
    incidents,
    maintenance,
    nodes,
    notify,
    planning,
    runs,
    safety,
    slurm,
    tenants,
)
from gridctl.actions.verb import Verb
from gridctl.errors import UsageError

#: In menu order.
VERBS: tuple[Verb[Any], ...] = (
    *fixing.VERBS,
    *planning.VERBS,
    *nodes.VERBS,
    *maintenance.VERBS,
    *runs.VERBS,
    *incidents.VERBS,
    *cadence.VERBS,
    *checkpoints.VERBS,
    *attestation.VERBS,
    *fabric.VERBS,
    *slurm.VERBS,
    *notify.VERBS,
    *tenants.VERBS,
    *safety.VERBS,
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

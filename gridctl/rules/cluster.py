"""Load the rules for jobs, networks, checkpoints, Slurm and unread input, and their limits."""

from functools import cache

import msgspec

from gridctl.common.package_data import package_text, package_toml
from gridctl.rules.tables import Rule, parse_table

TABLES = ("cluster.tsv", "network.tsv", "reading.tsv")


class Limits(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The contents of cluster.toml; each number is explained there."""

    nic: dict[str, float]
    fleet: dict[str, float]
    job: dict[str, float]
    hang: dict[str, float]
    lemon: dict[str, float]
    checkpoint: dict[str, float]
    resume: dict[str, float]


@cache
def rules() -> dict[str, Rule]:
    """Return all rules by id."""
    return {
        row.rule: row for name in TABLES for row in parse_table(package_text(f"rules/{name}"), Rule, name)
    }


@cache
def limits() -> Limits:
    """Return the limits that ship with gridctl."""
    return package_toml("rules/cluster.toml", Limits)

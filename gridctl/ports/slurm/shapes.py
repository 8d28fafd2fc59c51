"""Parse Slurm's JSON, from 22.05 (v0.0.38) on.

Later releases use lists instead of comma-separated strings, and objects instead of numbers.
"""

from collections.abc import Callable
from typing import Any, TypeVar

import msgspec

from gridctl.errors import NoResponse
from gridctl.model.cluster.hostlist import expand
from gridctl.model.cluster.slurm import Reservation, SlurmJob, SlurmNode
from gridctl.model.cluster.slurm_states import State, parse_state

T = TypeVar("T")
#: Replaces our reason at a resume, and is read as no reason. Without slurmdbd, 23.11 to 25.11 keep the last
#: reason and show it again when the node crashes or somebody reboots it: that must not pass for our drain.
RESUMED = "none since gridctl's resume"


class SlurmUnreachable(NoResponse):
    """Slurm gave no reliable reply. A requested change may still have been made."""


def errors_in(content: bytes) -> str:
    """Return a reply's errors, or the start of the reply if it is not Slurm's; "" if there are none."""
    try:
        errors = msgspec.json.decode(content).get("errors") or []
        return "; ".join(str(entry.get("description") or entry.get("error")) for entry in errors)[:300]
    except (msgspec.MsgspecError, ValueError, AttributeError, TypeError):
        return ascii(content[:100].decode(errors="replace"))


def parse_list(content: bytes, what: str, parse_item: Callable[[dict[str, Any]], T]) -> list[T]:
    """Parse each item of a listing with `parse_item`. Raises `SlurmUnreachable`.

    Without slurmctld, sinfo exits 0 with an empty list; only `errors` shows the failure.
    """
    content = content.decode(errors="replace").encode()  # a job name may contain arbitrary bytes
    if errors := errors_in(content):
        raise SlurmUnreachable(f"cannot list Slurm's {what} ({errors}): is slurmctld up? Try `scontrol ping`")
    try:
        return [parse_item(entry) for entry in msgspec.json.decode(content)[what]]
    except (LookupError, TypeError, ValueError, AttributeError) as error:
        raise SlurmUnreachable(f"Slurm returned its {what} in an unrecognized format: {error!r}") from None


def node(raw: dict[str, Any]) -> SlurmNode:
    """Parse a node. An unrecognised state becomes UNKNOWN, which never counts as available."""
    return SlurmNode(
        name=raw["name"],
        state=parse_state(raw["state"], raw.get("state_flags")) or State("UNKNOWN"),
        reason=(raw["reason"] or "").removeprefix(RESUMED).removeprefix(" : "),
        reason_by=raw.get("reason_set_by_user") or "",
        comment=raw["comment"] or "",
        features=_words(raw.get("active_features")),
        gres=raw.get("gres") or "",
        partitions=_words(raw.get("partitions")),
    )


def job(raw: dict[str, Any], expand: Callable[[str], list[str]] = expand) -> SlurmJob:
    """Parse a job, without its steps."""
    return SlurmJob(
        id=raw["job_id"],
        name=raw.get("name") or "",
        user=raw.get("user_name") or str(raw.get("user_id", "")),
        state="+".join(_words(raw["job_state"])),
        nodes=expand(raw.get("nodes") or ""),
        priority=_number(raw.get("priority")),
        end_unix_s=_number(raw.get("end_time")) or None,
        user_id=_number(raw.get("user_id")),
        batch_host=raw.get("batch_host") or "",
        account=raw.get("account") or "",
    )


def reservation(raw: dict[str, Any], expand: Callable[[str], list[str]] = expand) -> Reservation:
    """Parse a reservation; one for licences only has no nodes."""
    return Reservation(
        name=raw["name"],
        nodes=expand(raw.get("node_list") or ""),
        start_unix_s=_number(raw["start_time"]) or 0,
        end_unix_s=_number(raw["end_time"]) or 0,
        flags=_words(raw.get("flags")),
    )


def _words(value: str | list[str] | None) -> list[str]:
    return list(filter(None, value.split(",") if isinstance(value, str) else value or []))


def _number(value: Any) -> int | None:
    if isinstance(value, dict):
        value = value["number"] if value.get("set") and not value.get("infinite") else None
    return None if value is None else int(value)

"""Validate job names, which appear in tables, file names, journals and metrics across the fleet."""

import re

#: The reserved name that means all jobs.
FLEET = "fleet"
#: Fleet, node and operator names are DNS-like, so that they are safe in a URI, a path and a terminal.
NAME = re.compile(r"[A-Za-z0-9](?:[A-Za-z0-9._-]{0,61}[A-Za-z0-9])?")
#: Session ids become file names.
SESSION_ID = re.compile(r"[A-Za-z0-9][A-Za-z0-9_-]{0,63}")
_JOB_NAME = re.compile(r"(?!\.)[A-Za-z0-9_.:-]{1,64}")


def job_name_error(job: str) -> str:
    """Return why `job` is not a valid job name, or "" if it is valid."""
    if job == FLEET:
        return f"invalid job name {job}: reserved for all jobs, e.g. in `gridctl freeze {job}`"
    if _JOB_NAME.fullmatch(job):
        return ""
    shown = ascii(job if len(job) <= 64 else f"{job[:64]}...")
    return (
        f"invalid job name {shown}: use 1 to 64 letters, digits, dots, dashes, underscores and"
        " colons, with no leading dot"
    )

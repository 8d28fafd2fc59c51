"""The least data from which a rate or share is stated."""

TOO_LITTLE = "too little data"
EVENTS_MIN = 5
NODE_DAYS_MIN = 100
#: Below this, the time of a write is that of opening and syncing a file, not of its bytes.
WRITTEN_BYTES_MIN = 10**9
#: The share of a job's GPU-hours, or of a score's weights, that must be known.
KNOWN_SHARE_MIN = 0.5


def too_little(found: str, needed: str) -> str:
    """Return what is said in place of such a figure."""
    return f"{TOO_LITTLE} ({found}; it takes {needed})"

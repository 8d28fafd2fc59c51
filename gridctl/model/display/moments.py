"""Format points in time."""

from datetime import datetime


def local_time(t_unix_s: float, form: str = "%m-%d %H:%M:%S") -> str:
    """Format a moment in this machine's time zone."""
    try:
        return datetime.fromtimestamp(t_unix_s).astimezone().strftime(form)
    except (ValueError, OverflowError, OSError):  # a node's clock
        return "?"

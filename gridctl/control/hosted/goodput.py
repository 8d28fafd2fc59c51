"""The ledger of GPU-hours."""

from gridctl.config.files import load_fleet
from gridctl.control.hosted.calls import hosted
from gridctl.control.hosted.queries import open_history
from gridctl.errors import UsageError
from gridctl.finops.ledger import Ledger
from gridctl.finops.ledger_source import read_ledger
from gridctl.history.query.ask import parse_options
from gridctl.home import Home


def between(home: Home, since_unix_s: float, until_unix_s: float, job: str = "") -> Ledger:
    """Return a period's ledger, which may be empty."""
    listed = {node.name for node in load_fleet(home).node} if home.fleet_file.exists() else set()
    return read_ledger(open_history(home), job, since_unix_s, until_unix_s, listed)


@hosted
def ledger(home: Home, job: str = "", since: str = "", until: str = "") -> Ledger:
    """Return a job's or the fleet's ledger. Raises `UsageError` if a chosen job or period has no record."""
    period, found = parse_options(since, until), Ledger()
    if home.journal.is_dir() and job.isprintable():
        found = between(home, period.since_unix_s, period.until_unix_s, job)
    if (job or since or until) and found.is_empty:
        what = (f" of job {job!a}" if job else "") + (" in this period" if since or until else "")
        raise UsageError(f"the history has no GPU-hours{what}; `gridctl finops goodput` shows what it has")
    return found

"""The ledger of GPU-hours."""

from gridctl.control.hosted.calls import hosted
from gridctl.control.hosted.queries import open_history
from gridctl.errors import UsageError
from gridctl.finops.ledger import Ledger
from gridctl.finops.ledger_source import read_ledger
from gridctl.history.query.ask import parse_options
from gridctl.home import Home


@hosted
def ledger(home: Home, job: str = "", since: str = "", until: str = "") -> Ledger:
    """Return a job's or the fleet's ledger. Raises `UsageError` if a chosen job or period has no record."""
    period, found = parse_options(since, until), Ledger()
    if home.journal.is_dir() and job.isprintable():
        found = read_ledger(open_history(home), job, period.since_unix_s, period.until_unix_s)
    if (job or since or until) and not (found.jobs or found.spare_gpu_h):
        what = f" of job {job!a}" * bool(job) + " in this period" * bool(since or until)
        raise UsageError(f"the history has no GPU-hours{what}; `gridctl finops goodput` shows what it has")
    return found

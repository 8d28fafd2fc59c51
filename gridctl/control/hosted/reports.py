"""The facts behind postmortems, recordings of incidents, the weekly review and the forecasts' scores."""

import time
from pathlib import Path

import msgspec

from gridagent.common import journal
from gridagent.wire import StreamRecord
from gridctl.assess import brier_score
from gridctl.config.files import load_policy
from gridctl.control.hosted.calls import hosted
from gridctl.control.hosted.journal import journal_of
from gridctl.control.hosted.queries import open_history
from gridctl.errors import ConfigError, UsageError
from gridctl.finops.price import priced_policy
from gridctl.history.report.excerpt import excerpt
from gridctl.history.report.source import Source, read
from gridctl.history.review.facts import Budget, Cost, Review
from gridctl.home import Home
from gridctl.ports import archive
from gridctl.ports.recording.writer import Recorder


@hosted
def incident_sources(home: Home, incidents: list[str]) -> list[Source]:
    """Return the input of each incident's report. Raises `Refused` for an unknown one."""
    history = open_history(home)
    price = priced_policy(home).price_usd_per_gpu_h or None
    sources = (read(history, name) for name in incidents)
    return [msgspec.structs.replace(one, usd_per_gpu_h=price, is_of_launch=bool(home.job)) for one in sources]


@hosted
def review(home: Home, week: str, from_unix_s: float, until_unix_s: float) -> Review:
    """Return a week's review."""
    from gridctl.control.hosted import finops, goodput
    from gridctl.finops.budget import outlook
    from gridctl.finops.goodput import period_cost
    from gridctl.finops.scenario import Scenario
    from gridctl.history.review import source
    from gridctl.history.review.source import levels

    history, now_unix_s = open_history(home), time.time()
    targets = levels(history, load_policy(home), home.questions, from_unix_s, min(until_unix_s, now_unix_s))
    made = source.read(history, week, from_unix_s, until_unix_s, now_unix_s, targets)
    try:
        record = finops.record(home)
        if not (ledger := goodput.between(home, from_unix_s, until_unix_s)).is_empty:
            made = msgspec.structs.replace(made, cost=period_cost(Scenario(record.figures), ledger))
        budget = outlook(record, made)
    except (ConfigError, UsageError) as error:  # the rest of the review does not depend on it
        budget = Budget(summary=f"no forecast: {error}")
        if made.cost.usd is None:
            made = msgspec.structs.replace(made, cost=Cost(summary=f"cost unknown: {error}"))
    return msgspec.structs.replace(made, budget=budget)


@hosted
def skills(home: Home, gpus: dict[str, int]) -> list[brier_score.Skill]:
    """Score the forecasts over the whole journal. `gpus` has each node's number of GPUs."""
    from gridctl.assess.fault_history import FaultFields, hindcast
    from gridctl.assess.rates import tables

    entries = [
        FaultFields(t_unix_s=r.t_unix_s, kind=r.kind, data=r.data) for r in journal.read(journal_of(home))
    ]
    return brier_score.skills(hindcast(entries, tables(), gpus))


@hosted
def write_recording(home: Home, incident: str, out: Path) -> tuple[int, list[str]]:
    """Write an incident's recording; return its record count and gaps. Raises `OSError`, `GridctlError`."""

    history = open_history(home)
    source = read(history, incident)
    # An evidence archive holds what all jobs of its node did.
    spooled, unread = ([], []) if home.tenant else _read_spool(source, home.evidence)
    made = excerpt(history, source, spooled)
    recorder = Recorder(out, made.header, made.start_unix_s)
    try:
        with recorder:
            for stream_record in made.records:
                recorder.write(stream_record)
    except BaseException as error:  # all or nothing: a partial file would pass for a complete one
        out.unlink(missing_ok=True)
        if isinstance(error, OSError):
            error.filename = str(out)
        raise
    return recorder.records, [*unread, *made.lacking]


def _read_spool(source: Source, evidence: Path) -> tuple[list[StreamRecord], list[str]]:
    """Return the spool of the newest readable evidence archive, and why newer ones could not be read."""

    unread: list[str] = []
    nodes = {r.data.get("node") for r in source.records if r.kind == "incident"}
    taken = [
        r.data for r in source.records if r.data.get("state") == "collected" and r.data.get("node") in nodes
    ]
    for audit in reversed(taken):
        try:
            path = Path(audit["file"])
            if not path.exists() and (evidence / path.name).exists():  # the home was restored elsewhere
                path = evidence / path.name
            if found := archive.spooled(path, audit["sha256"]):
                return found, unread
        except (OSError, archive.ArchiveMismatch, KeyError) as error:
            unread.append(f"the evidence archive: {error}")
    return [], unread

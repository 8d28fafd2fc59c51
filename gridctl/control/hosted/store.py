"""Inspect, compact and export the history's store."""

import time
from pathlib import Path

from gridctl.config.files import load_policy
from gridctl.control.hosted.calls import hosted
from gridctl.history.query import export as exports
from gridctl.history.storage import compact as compaction
from gridctl.history.storage import stats as statistics
from gridctl.history.storage import telemetry
from gridctl.history.storage.catalog import File
from gridctl.home import Home
from gridctl.model.policy import Retention


def locations(home: Home) -> tuple[compaction.HistoryPaths, Retention]:
    """Return where the history is, and how long each tier is kept."""
    retention = load_policy(home).history
    return compaction.HistoryPaths.for_home(home, retention), retention


@hosted
def stats(home: Home) -> statistics.Stats:
    """Return the history's size and location."""
    return statistics.stats(*locations(home))


@hosted
def compact(home: Home, *, rebuild: bool) -> compaction.Compacted:
    """Archive the journal and the telemetry."""
    return compaction.compact(*locations(home), rebuild=rebuild)


@hosted
def due(home: Home) -> list[tuple[File, int]]:
    """Return the files that `retain` would downsample, each with its new span."""
    place, retention = locations(home)
    return telemetry.due(place.store.catalog(), retention, time.time())


@hosted
def retain(home: Home) -> list[tuple[File, int]]:
    """Downsample the files that are due, and return them."""
    return compaction.retain(*locations(home))


@hosted
def export(home: Home, out: Path) -> exports.Exported:
    """Write the whole history to one DuckDB file."""
    return exports.export(locations(home)[0], out)

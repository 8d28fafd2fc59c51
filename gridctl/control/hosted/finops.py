"""The fleet's record, for the FinOps models and the scorecards."""

from gridctl.control.hosted.calls import hosted
from gridctl.finops.record import Record
from gridctl.finops.scenario_file import read_scenario
from gridctl.home import Home


@hosted
def record(home: Home) -> Record:
    """Return what the home knows; an empty record if it has no fleet. Creates nothing."""
    return Record(figures=read_scenario(home.finops_file) if home.finops_file.exists() else {})

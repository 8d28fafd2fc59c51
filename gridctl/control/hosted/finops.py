"""The fleet's record, for the FinOps models and the scorecards."""

import msgspec

from gridctl.config.files import load_fleet
from gridctl.control.hosted.calls import hosted
from gridctl.finops.figure import CONFIGURED, exact
from gridctl.finops.inputs.common import NODES, USD_PER_GPU_H
from gridctl.finops.price import priced_policy
from gridctl.finops.record import Record
from gridctl.finops.scenario import Scenario
from gridctl.finops.scenario_file import read_scenario
from gridctl.home import Home


@hosted
def record(home: Home) -> Record:
    """Return what the home knows; an empty record if it has no fleet. Creates nothing."""
    listed = {node.name for node in load_fleet(home).node} if home.fleet_file.exists() else set()
    found = Record()
    if home.journal.is_dir():
        from gridctl.control.hosted.queries import open_history
        from gridctl.finops.measure import read_record

        found = read_record(open_history(home), listed)
    figures = dict(found.figures)
    if price := priced_policy(home).price_usd_per_gpu_h:
        figures[USD_PER_GPU_H.name] = exact(price, USD_PER_GPU_H.unit, CONFIGURED, "the site's price")
    if not home.tenant:  # the site's size, budget and purchase prices are not a tenant's to see
        if listed:
            figures.setdefault(NODES.name, exact(len(listed), NODES.unit, CONFIGURED, home.fleet_file.name))
        if home.finops_file.exists():
            figures = Scenario(figures).overridden(read_scenario(home.finops_file)).figures
    return msgspec.structs.replace(found, figures=figures)

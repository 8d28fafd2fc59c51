"""`python -m gridctl.control.archive.compaction CONFIG STATE`: what the controller starts every hour."""

import logging
import os
import sys
from contextlib import closing, suppress
from pathlib import Path

from gridagent.common.log_level import set_up_gridctl_log
from gridctl.config.files import load_policy
from gridctl.config.ha_settings import load_settings
from gridctl.control.archive.former_output import prune_former_output
from gridctl.errors import GridctlError
from gridctl.ha.history import prune_spool
from gridctl.history.storage.compact import HistoryPaths, compact
from gridctl.home import Home
from gridctl.journal import state_cache

if __name__ == "__main__":
    logging.basicConfig(stream=sys.stderr, level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s")
    set_up_gridctl_log()
    os.nice(19)  # lowest priority
    home = Home(Path(sys.argv[1]), Path(sys.argv[2]))
    state_cache.refresh(home)
    if home.job:
        with suppress(OSError):  # the next hour tries again
            prune_former_output(home.job)
    try:
        retention = load_policy(home).history
        place = HistoryPaths.for_home(home, retention)
        if settings := load_settings(home):
            from gridctl.ha.cluster import Cluster

            prune_spool(place)
            with closing(Cluster.of(home)) as cluster:
                if cluster.state().leader != settings.url:
                    sys.exit()
        found = compact(place, retention)
    except GridctlError as error:
        logging.getLogger("gridctl.history").debug("the compaction failed", exc_info=True)
        sys.exit(f"gridctl: the history was not compacted: {error}")
    effect = "copies of the journal are rebuilt, telemetry is lost"
    for text in (found.problem, *(f"{path} was damaged: {effect}" for path in found.damaged)):
        if text:
            logging.getLogger("gridctl.history").warning("%s", text)

"""`gridctl demo --night`: a dozen faults on a fleet on this machine, with nobody at the console."""

import sys
from random import Random
from typing import Any

import msgspec

from gridctl.client.queries import fetch_digest
from gridctl.demo import in_temporary_folder
from gridctl.demo.night.faults import FAULTS, suffer
from gridctl.demo.night.fleet import NightFleet
from gridctl.demo.progress import Progress
from gridctl.model.display.digest import Digest

_NIGHT = (
    *("crash", "stopped", "lost_node", "crash_after_step", "two_crashes", "hang"),
    *("crash_in_recovery", "lost_spare", "controller_dies", "silent_node", "all_crash", "crash"),
)


def run(script: str) -> tuple[dict[str, Any], Digest]:
    """Return the report and the digest. Always ends the processes it started. Raises `DemoError`."""
    rng, outcomes = Random(1), []
    with (
        Progress(sys.stderr) as progress,
        in_temporary_folder(lambda root: NightFleet(root, script)) as fleet,
    ):
        progress.at(2, "starting five agents, two spares and a job on three nodes")
        fleet.start()
        fleet.launch()
        for number, fault in enumerate(_NIGHT):
            progress.at(10 + 80 * number // len(_NIGHT), f"fault {number + 1}: {FAULTS[fault].__doc__}")
            outcomes.append(suffer(fleet, fault, rng))
        digest, steps = fetch_digest(fleet.client), fleet.finish()
        progress.at(90, "running the same job again, undisturbed")
        differences = fleet.differences(steps)
    report = {"steps": steps, "identical": not differences, "differences": differences}
    return {**report, "faults": msgspec.to_builtins(outcomes), "digest": msgspec.to_builtins(digest)}, digest

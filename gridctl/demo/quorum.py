"""`gridctl demo --quorum`: kill a replica, see a spare replace it unasked, and replay the run's record."""

import json
import os
import sys
from collections.abc import Callable
from typing import Any

import msgspec

from gridctl.client.api import Client
from gridctl.demo import STEPS_AFTER, STEPS_BEFORE, temporary_fleet
from gridctl.demo.errors import DemoError
from gridctl.demo.fleet import START_S, DemoFleet, read_log
from gridctl.demo.progress import Progress
from gridctl.model.fleet import Spare
from gridctl.model.runs import ENDS, Run

VICTIM = 1
#: What all replicas have in common. Random state and loader are each one's own.
_SHARED = ("parameters", "optimizer", "buffers")


def run(after_kill: Callable[[], object]) -> dict[str, Any]:
    """Run the demo and return its report. Always ends the processes it started. Raises `DemoError`."""
    with Progress(sys.stderr) as progress, temporary_fleet(1) as fleet:
        progress.at(2, "creating certificates, starting four agents")
        hardware = {"gpus": 8, "gpu_model": "none (CPU demo)", "driver": "none", "sources": []}
        fleet.write_nodes(dict.fromkeys(fleet.nodes, hardware))
        fleet.start_agents(drill=False)
        os.environ.update({name: fleet.environ[name] for name in ("GRIDCTL_HOME", "GRIDCTL_DEMO")})
        progress.at(8, "starting a spare and three replicas, of which a step needs two")
        record = fleet.root / "record"
        fleet.start_spares(1)
        fleet.start_job("demo", fsdp=False, options=["--quorum=majority", f"--quorum-record={record}"])
        client = fleet.start_controller()
        fleet.wait(lambda: fleet.step("demo") >= STEPS_BEFORE, "the job's first steps", START_S, job="demo")
        fleet.wait(lambda: bool(client.view("spares", Spare)), "the spare", job="spare")
        progress.at(30, f"killing replica {VICTIM}; the others train on, and a spare replaces it")
        fleet.kill_rank("demo", VICTIM)
        killed_at = fleet.last_step("demo", VICTIM)
        with progress.paused():
            after_kill()
        rejoin = _wait_for_rejoin(fleet, client)
        progress.at(60, "the spare has rejoined")
        fleet.wait(lambda: fleet.step("demo") > killed_at, "the new replica's first step", job="spare")
        stop = max(fleet.last_step("demo", rank) for rank in range(fleet.world_size)) + STEPS_AFTER
        fleet.stop_job("demo", stop)
        progress.at(70, "replaying the record of who took part in each step")
        fleet.start_job("replay", fsdp=False, options=[f"--quorum-replay={record}"])
        fleet.stop_job("replay", stop, timeout_s=150.0 + stop)
        return _report(fleet, rejoin)


def _wait_for_rejoin(fleet: DemoFleet, client: Client) -> Run:
    def ended() -> list[Run]:
        return [found for found in client.view("runs", Run) if found.state in (*ENDS, "held")]

    fleet.wait(lambda: bool(ended()), "the replacement", 150.0, "controller")
    if (rejoin := ended()[0]).state != "done":
        raise DemoError(f"run {rejoin.id} ended as {rejoin.state}: {rejoin.text}", fleet.tail("spare"))
    return rejoin


def _report(fleet: DemoFleet, rejoin: Run) -> dict[str, Any]:
    ranks = range(fleet.world_size)
    proofs = {
        job: [json.loads((fleet.root / job / f"digests-{rank}.json").read_text()) for rank in ranks]
        for job in ("demo", "replay")
    }
    digests = {
        part: {
            "identical": len({proof[part] for found in proofs.values() for proof in found}) == 1,
            **{job: found[0][part] for job, found in proofs.items()},
        }
        for part in _SHARED
    }
    logs = [read_log(fleet.root / "demo", rank) for rank in ranks]
    return {
        "steps": len({row[0] for log in logs for row in log}),
        "replicas": [
            {"replica": rank, "steps": len(log), "processes": len({row[3] for row in log})}
            for rank, log in enumerate(logs)
        ],
        "digests": digests,
        "replay_identical": all(digest["identical"] for digest in digests.values()),
        "run": msgspec.to_builtins(rejoin),
    }

"""The simulation's process. Its working directory is the home, and it ends when its standard input does."""

import asyncio
import os
import shutil
import socket
import sys
import time
from pathlib import Path
from typing import NoReturn

from aiohttp import web

from gridagent.common.identity import server_context
from gridctl.control.api.listeners import listening
from gridctl.control.controller import Controller
from gridctl.control.services import Service
from gridctl.demo.simulation import past, world
from gridctl.demo.simulation.node import CANNOT, SimulatedNode
from gridctl.errors import Refused
from gridctl.home import Home
from gridctl.model.maintenance import MaintenanceRequest, Terms
from gridctl.model.plans import Gate
from gridctl.model.records import CheckpointRecord
from gridctl.trust.authority import Authority

_HOST = "127.0.0.1"
_CHECKPOINT_S = 600
_STEPS_BEFORE_S = 360


async def _refuse(*_: object, **__: object) -> NoReturn:
    raise Refused("not-now", CANNOT)


class _SimulationController(Controller):
    """Plans like any other, but starts no run: there is no training state to move or to compare."""

    def __init__(self, home: Home, start_unix_s: float) -> None:
        super().__init__(home)
        self._start_unix_s = start_unix_s
        self.runs.apply = _refuse  # type: ignore[method-assign]
        self.rehearsals.start = _refuse  # type: ignore[method-assign]

    def _services(self) -> tuple[Service, ...]:
        # The signer would ask the user's keyring, and the scheduler a real Slurm.
        outward = (self.signer.tick, self.schedulers.tick)
        kept = (service for service in super()._services() if service.tick not in outward)
        return (Service("reporting checkpoints", self.report_checkpoints), *kept)

    async def report_checkpoints(self) -> None:
        for job in world.JOBS:
            last = self.fleet.state.saved.get(job.name)
            if job.protected and (last is None or time.time() - last.t_unix_s > _CHECKPOINT_S):
                t_unix_s = time.time() - 40 * job.step_s
                step = job.step(t_unix_s - self._start_unix_s)
                saved = CheckpointRecord(
                    job=job.name, step=step, path=f"/simulated/{step}", t_unix_s=t_unix_s
                )
                self.fleet.state.write(saved)


async def _start_nodes(home: Home, start_unix_s: float) -> list[SimulatedNode]:
    authority, nodes = Authority.ephemeral(home.trust, "simulation"), []
    for name in world.NODES:
        folder = home.state / "nodes" / name
        node = SimulatedNode(name, folder, start_unix_s, (home.trust / "crl.pem").read_bytes())
        authority.write_identity(folder / "trust", "node", name, [_HOST])
        port = socket.create_server((_HOST, 0))
        await asyncio.get_running_loop().create_server(
            web.Server(node.handle, access_log=None), sock=port, ssl=server_context(folder / "trust")
        )
        node.url = f"https://{_HOST}:{port.getsockname()[1]}"
        nodes.append(node)
    entries = "".join(f'[[node]]\nname = "{node.name}"\nurl = "{node.url}"\n' for node in nodes)
    home.fleet_file.write_text(f'[fleet]\nname = "simulation"\n{entries}')
    home.policy_file.write_text("price_usd_per_gpu_h = 2.5\n")
    return nodes


async def _book_maintenance(controller: Controller) -> None:
    day = time.strftime("%a", time.gmtime(time.time() + 2 * 86_400))
    terms, handle = (
        Terms(nodes="r3n[4-7]", window=f"{day} 02:00-06:00 UTC"),
        controller.maintenance_manager.handle,
    )
    planned = await handle("plan", MaintenanceRequest(terms=terms, gate=Gate(who="ann")))
    gate = Gate(who="ann", digest=planned.digest, reason="driver upgrade", yes=True)
    await handle("apply", MaintenanceRequest(id=planned.id, gate=gate))


def _vanish(home: Home) -> None:
    shutil.rmtree(home.state, ignore_errors=True)
    os._exit(0)


async def _serve(home: Home) -> None:
    asyncio.get_running_loop().add_reader(sys.stdin, _vanish, home)
    start_unix_s, stop = time.time(), asyncio.Event()
    nodes = await _start_nodes(home, start_unix_s)
    past.write(home.journal, start_unix_s)
    past.write_steps(home.spool, start_unix_s)
    controller = _SimulationController(home, start_unix_s)
    for t_s in range(-_STEPS_BEFORE_S, 0):
        for node in nodes:
            for reading in world.events(node.name, t_s):
                controller.fleet.steps.feed(node.record(t_s, reading))
    await controller.start()
    await controller.report_checkpoints()
    await _book_maintenance(controller)
    async with listening(controller, stop, ""):
        await controller.wait_until(stop)


if __name__ == "__main__":
    if os.listdir() != [Home.at(".").log.name]:  # it removes this folder in the end
        sys.exit("start the simulation with `gridctl tui --demo`")
    asyncio.run(_serve(Home.at(Path.cwd())))

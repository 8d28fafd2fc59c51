"""A simulated node behind an agent's API. Its lease, cordon and freeze are the agent's own code."""

import asyncio
import contextlib
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import msgspec
from aiohttp import web
from msgspec.structs import replace

from gridagent import wire
from gridagent.common.signals.recent import RecentDevices
from gridagent.errors import Refused
from gridagent.node.ops.cordon import Cordon, Cordons, CordonState, Uncordon
from gridagent.node.ops.freeze import Freezes
from gridagent.node.ops.lease import Lease
from gridagent.wire import DeviceReport, GpuProcess
from gridagent.wire.batches import CONTENT_TYPE, Packer
from gridagent.wire.output import OutputQuery
from gridctl import __version__
from gridctl.control.api.call import json_response
from gridctl.demo.simulation import output, world

CANNOT = "a simulated node cannot do this; `gridctl demo` swaps a node of a real job"
_SAMPLE_S = 3
_CHARTED_S = 900
_PID = 4100


class SimulatedNode:
    """Keeps its files in `folder`."""

    def __init__(self, name: str, folder: Path, start_unix_s: float, crl: bytes) -> None:
        folder.mkdir(parents=True)
        self.name, self.url = name, ""
        self._start_unix_s, self._crl, self._job = start_unix_s, crl, world.JOB_OF.get(name)
        self._lease, self._freezes = Lease(folder / "lease"), Freezes(folder / "freezes")
        self._cordons = Cordons(folder / "cordon")
        if name == world.CORDONED:
            self._cordons.state = CordonState("gridctl", "waiting for a new power supply (ann)")
        self._ops: dict[str, wire.OpStatus] = {}
        self._seq, self._streamed_s = 0, -1

    @property
    def _t_s(self) -> int:
        return int(time.time() - self._start_unix_s)

    async def handle(self, request: web.BaseRequest) -> web.StreamResponse:
        """Answer a request of the controller."""
        if request.path == "/v1/stream":
            return await self._stream(request)
        if request.path == "/v1/crl":
            return web.Response(body=self._crl)
        try:
            return json_response(await self._answer(request.path.split("/")[2:], await request.read()))
        except Refused as error:
            status = 404 if error.code == "not-found" else 409
            return json_response(wire.Refusal(code=error.code, text=str(error)), status)

    async def _answer(self, path: list[str], body: bytes) -> Any:
        answer: Any
        match path:
            case ["status"]:
                answer = self._status()
            case ["devices"]:
                answer = self._devices()
            case ["launch"] if job := self._job:
                answer = wire.LaunchSpec(
                    **self._place(job),
                    argv=["python", "train.py"],
                    cwd="/simulated",
                    gpus=[*range(world.GPUS)],
                )
            case ["output"]:
                query = msgspec.json.decode(body, type=OutputQuery)
                answer = output.segments(self.name, query, self._start_unix_s, self._t_s)
            case ["lease"]:
                answer = self._lease.acquire(msgspec.json.decode(body, type=wire.LeaseRequest))
            case ["freeze"]:
                unsaved = self._freezes.put(msgspec.json.decode(body, type=wire.FreezeRequest))
                answer = wire.FreezeReply(durable=not unsaved, text=unsaved)
            case ["ops"]:
                answer = await self._operate(msgspec.json.decode(body, type=wire.OpRequest))
            case ["ops", op] if op in self._ops:
                answer = self._ops[op]
            case ["controllers"] | ["introduce"]:
                answer = {}
            case _:
                raise Refused("not-found", CANNOT)
        return answer

    async def _operate(self, op: wire.OpRequest) -> wire.OpStatus:
        value: Any = None
        if op.kind in ("node.cordon", "node.uncordon"):
            work = Cordon(self._cordons) if op.kind == "node.cordon" else Uncordon(self._cordons)
            work.check(op)
            value = await work.run(op)
        elif op.kind == "job.describe" and self._job:
            value = self._describe(self._job)
        elif op.kind != "run.end":
            raise Refused("unknown-op", CANNOT)
        self._ops[op.id] = wire.OpStatus(
            id=op.id, kind=op.kind, run=op.run, state="done", t_unix_s=time.time(), value=value
        )
        return self._ops[op.id]

    def record(self, t_s: float, reading: world.Reading) -> wire.StreamRecord:
        """Return the stream's next record."""
        self._seq += 1
        (kind, v), t_unix_s = reading, self._start_unix_s + t_s
        return wire.StreamRecord(
            seq=self._seq, boot="boot", t_unix_s=t_unix_s, node=self.name, kind=kind, v=v
        )

    def _readings(self, t_s: int) -> Iterable[world.Reading]:
        if t_s % _SAMPLE_S == 0:
            yield from world.samples(self.name, t_s)
        yield from world.events(self.name, t_s)

    async def _stream(self, request: web.BaseRequest) -> web.StreamResponse:
        response = web.StreamResponse(headers={"Content-Type": CONTENT_TYPE})
        packer = Packer()
        with contextlib.suppress(ConnectionError):
            await response.prepare(request)
            while True:
                # The limit is for a laptop that wakes up.
                for t_s in range(max(self._streamed_s + 1, self._t_s - _CHARTED_S), self._t_s + 1):
                    readings = [("beat", {"boot": "boot", "seq": t_s}), *self._readings(t_s)]
                    # Stamped now, or a slow start would look like a controller that is behind.
                    now_s = time.time() - self._start_unix_s
                    for reading in readings:
                        packer.add(self.record(now_s, reading))
                    await response.write(packer.line(time.monotonic()))
                    self._streamed_s = t_s
                await asyncio.sleep(1 - (time.time() - self._start_unix_s) % 1)
        return response

    def _devices(self) -> DeviceReport:
        recent = RecentDevices()
        for t_s in range(self._t_s - _CHARTED_S, self._t_s + 1):
            for kind, v in self._readings(t_s):
                recent.take(kind, v, self._start_unix_s + t_s)
        report, job = recent.report(time.time()), self._job
        running = [GpuProcess(pid=_PID, name="python", user="ann", role=job.name)] if job else []
        gpus = {
            name: replace(gpu, processes=running) for name, gpu in report.devices.items() if name != "node"
        }
        return replace(report, devices=report.devices | gpus)

    def _place(self, job: world.Job) -> dict[str, Any]:
        return {"job": job.name, "rank": job.nodes.index(self.name), "world_size": len(job.nodes)}

    def _describe(self, job: world.Job) -> wire.SessionReport:
        return wire.SessionReport(
            **self._place(job),
            role="rank",
            environment={},
            epoch=0,
            step=job.step(self._t_s),
            pid=_PID,
            state_bytes=world.STATE_BYTES,
            step_s_median=job.step_s,
            unverified=["everything: this job is simulated; `gridctl demo` swaps a node of a real one"],
        )

    def _rank(self, job: world.Job, process: dict[str, Any]) -> wire.RankStatus:
        step = job.step(self._t_s)
        return wire.RankStatus(
            **self._place(job),
            epoch=0,
            step=step,
            t_step_unix_s=self._start_unix_s + (step - job.first_step) * job.step_s,
            step_s_median=job.progress(step)["step_s"],
            loss=job.progress(step)["loss"],
            protection=self._protection(job) if job.protected else wire.Protection(),
            **process,
        )

    def _protection(self, job: world.Job) -> wire.Protection:
        """Return that of a rank that takes a slot in every step, and sends it to the next node."""
        buddy = (job.nodes.index(self.name) + 1) % len(job.nodes)
        series = job.name.encode().hex()[:16].ljust(16, "0")
        return wire.Protection(
            attempts=True,
            buddy=buddy,
            replication=wire.Replication(series, wire.Cadence(), job.nodes[buddy]),
            slot_steps=1,
            sent_slot_steps=1,
            sent_slot_lag_steps=1,
        )

    def _status(self) -> wire.NodeStatus:
        cordon, blind = self._cordons.state, self.name == world.UNMONITORED
        process: dict[str, Any] = {"session": f"s-{self.name}", "pid": _PID, "connected": True}
        process["gpus"] = list(range(world.GPUS))
        state = "failed" if blind else "working"
        return wire.NodeStatus(
            node=self.name,
            url=self.url,
            serial=f"SIM-{self.name}",
            boot_id="boot",
            version=__version__,
            now_unix_s=time.time(),
            rack=self.name[:2],
            gpus=world.GPUS,
            gpu_model=world.MODEL,
            driver=world.DRIVER,
            cordoned=bool(cordon.owner),
            cordon_owner=cordon.owner,
            cordon_reason=cordon.reason,
            quarantined=cordon.quarantined,
            frozen=self._freezes.scopes,
            frozen_by=self._freezes.by,
            fence=self._lease.fence,
            lease_holder=self._lease.holder if self._lease.live else "",
            lease_left_s=self._lease.left_s,
            cert_not_after_unix_s=time.time() + 30 * 86_400,
            ranks=[self._rank(self._job, process)] if self._job else [],
            spares=(
                [wire.SpareStatus(state="parked", environment={}, **process)]
                if self.name in world.SPARES
                else []
            ),
            resets=["gpu", "reboot", "renew"],
            stream_seq=self._seq,
            sources=[wire.SourceStatus(name=name, state=state) for name in ("nvml", "kmsg", "host")],
            unmonitored="NVML does not load: reinstall the driver" if blind else "",
        )

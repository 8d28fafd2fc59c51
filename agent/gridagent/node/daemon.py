"""The agent daemon: wire up the components, start them, and stop them in order."""

import asyncio
import contextlib
import functools
import gc
import os
import pwd
import socket
import ssl
import time
from collections.abc import AsyncIterator, Mapping
from pathlib import Path
from typing import Any

from aiohttp import web
from msgspec.structs import replace

from gridagent import __version__
from gridagent.common import identity
from gridagent.common.home import AgentConfig, Home, boot_id, chassis_serial
from gridagent.common.host.disk import DiskWatch
from gridagent.common.host.open_files import BACKLOG, make_room
from gridagent.common.http_log import server_log
from gridagent.common.journal import JournalError
from gridagent.common.lifeline import stop_event
from gridagent.common.network.paths import address_warnings, new_socket
from gridagent.common.notice import print_notice
from gridagent.common.signals.recent import RecentDevices
from gridagent.common.signals.redaction import LogRedactor
from gridagent.errors import AgentError, ConfigError, OpFailed
from gridagent.node.api import BODY_BYTES_MAX, Service
from gridagent.node.checkpoint.orders import Orders
from gridagent.node.exits.holders import Holders
from gridagent.node.fabric.prober import Prober
from gridagent.node.fabric.setup import HostSetup
from gridagent.node.ops import (
    Effect,
    checkpoints,
    loans,
    maintenance,
    node_test,
    rehearsal,
    runners,
    snapshot_keys,
    state_access,
)
from gridagent.node.ops.cordon import Cordon, Cordons, Uncordon
from gridagent.node.ops.dispatcher import Dispatcher, RunEnd
from gridagent.node.ops.evidence import CollectEvidence
from gridagent.node.ops.fence import KillRank
from gridagent.node.ops.freeze import Freezes
from gridagent.node.ops.handover import RELAYED, Handovers, PinKey, Relay, RetireSpare, SpecialiseSpare
from gridagent.node.ops.lease import Lease
from gridagent.node.ops.oplog import OpLog
from gridagent.node.ops.power import PowerCaps
from gridagent.node.ops.purge import Purge, Remains
from gridagent.node.ops.replicas import AdmitReplica, RejoinSpare, StopReplica
from gridagent.node.ops.reset import ResetNode
from gridagent.node.ops.slot_claims import SlotClaims
from gridagent.node.ops.snapshot_store import SnapshotStore
from gridagent.node.ops.snapshots import KINDS, Snapshots
from gridagent.node.ops.spares import SpareEnd, SparePark
from gridagent.node.ops.starts import StartQuestions
from gridagent.node.ops.supervisors import SupervisorEnd
from gridagent.node.ops.traffic import TrafficWatch
from gridagent.node.output.store import OutputStore
from gridagent.node.sessions.node_notice import read_notice
from gridagent.node.sessions.peers import Meetings
from gridagent.node.sessions.server import Sessions
from gridagent.node.sessions.state import Session
from gridagent.node.telemetry import Reading, Source
from gridagent.node.telemetry.coverage import Coverage
from gridagent.node.telemetry.gpu.worker import Processes
from gridagent.node.telemetry.host.polled import Polled
from gridagent.node.telemetry.prometheus import Samples
from gridagent.node.telemetry.spool import Spool
from gridagent.node.tpm.device import Tpm
from gridagent.node.users.folders import open_home, publish_settings
from gridagent.node.users.job_folders import job_folders, show_to_jobs
from gridagent.runner.spec import Launches
from gridagent.wire import Ask, DeviceReport, GpuProcess, NodeStatus

_NEW_JOBS_S = 0.2
HOUSEKEEPING_S = 1.0
#: Interval between checks whether the certificate must be renewed.
RENEWAL_S = 900.0
#: How long shutdown waits for running operations.
SHUTDOWN_WAIT_S = 10.0
PATH_CHARS_MAX = 4096
_IP_FREEBIND = 15
HEARTBEAT_S = 1.0


class Daemon:
    """All components of one agent. Raises `ConfigError` if it cannot start with this home."""

    def __init__(self, home: Home, config: AgentConfig, *, allow_damage: bool) -> None:
        self.home, self._config = home, config
        own = identity.own_identity(home.trust)
        if own.role != "node" or own.name != config.node:
            raise ConfigError(
                f"{home.config_file} names node {config.node!r}, but {home.trust} belongs to {own}"
            )
        self._boot = boot_id(config.sysroot)
        self._serial = chassis_serial(config)
        self._coverage = Coverage(home, config)
        self.sources = self._coverage.sources
        self._disk = DiskWatch(home.root)
        self.spool = Spool(
            home.spool, config.node, self._boot, bytes_max=config.spool_bytes_max, streamed=home.streamed_file
        )
        for source in self.sources.values():
            if isinstance(source, Polled):
                source.stored = self.spool.stored
        self.samples = Samples()
        self.tpm = Tpm(config)
        self._recent = RecentDevices()
        self.launches = Launches(home.launch)
        successor = home.url_file.exists()
        self._starts = StartQuestions()
        self.sessions = Sessions(
            home.socket,
            self.spool,
            self.launches,
            self._on_session_request,
            successor=successor,
            about_node=self._about_node,
            on_start=self._starts.ask,
        )
        self.lease = Lease(home.lease_file)
        self.freezes = Freezes(home.freeze_file)
        self._cordons = Cordons(home.node_file)
        self.log = OpLog(home.ops)
        self.handovers = Handovers(self.log, config.node)
        self._park = SparePark(home, self.sessions)
        self._loans = loans.Loans(home, config, self.sessions, self._park)
        self.evidence = CollectEvidence(home, config, self.launches, self.status)
        self._reset = ResetNode(
            config,
            self._boot,
            self.sessions,
            self._cordons,
            self.samples,
            self.spool,
            self.evidence,
            self._coverage.gpu_sources,
            home.reset_lock,
        )
        self._reset.resolve_interrupted(self.log)
        self._maintenance = maintenance.NodeMaintenance(
            home, config, self._reset, self._cordons, self.samples, self.spool, self._coverage
        )
        self._node_test = node_test.NodeTest(config, self.sessions)
        self._caps = PowerCaps(home.caps_file, self._boot)
        self.prober = Prober(config, home.trust)
        self.host_setup = HostSetup(home.root / "fabric.json", config, self._boot)
        self._allow_damage = allow_damage
        self._client_tls = identity.client_context(home.trust)
        self.meetings = Meetings(self._client_tls, home.trust, self.handovers)
        self._orders, store = Orders(home), SnapshotStore(home, config)
        self.snapshot_keys = snapshot_keys.SnapshotKeys(store, config.node, home.trust)
        self.snapshots = Snapshots(
            store, self._orders, config.node, self.spool, config.all_addresses, home.trust
        )
        self.checkpoints = checkpoints.Checkpoints(home, config, self.sessions)
        self._traffic = TrafficWatch(
            self.checkpoints, self.snapshots.routes, self.sessions, self.samples, self._cordons, self.spool
        )
        self._rehearsal = rehearsal.NodeRehearsal(
            home, config, self.sessions, self._cordons, self.checkpoints, self._coverage
        )
        self.output = OutputStore(home.socket)
        holders = Holders(home.root / "holders.json", self._boot)
        self.remains = Remains(holders, self.sessions, self.checkpoints, self.snapshot_keys, self.log)
        self.dispatcher = Dispatcher(
            self.log, self.lease, self.freezes, self.spool, self._effects(), allow_damage=allow_damage
        )
        self._service = Service(self)
        self._server_tls = identity.server_context(home.trust)
        self._url = ""

    def _effects(self) -> dict[str, Effect]:
        relay = Relay(self.sessions, self.handovers)
        access = state_access.StateAccess(
            relay, self.sessions, self._orders, self.snapshots.snapshot_store, self.snapshot_keys
        )
        return {
            **dict.fromkeys(RELAYED, relay),
            **dict.fromkeys(state_access.KINDS, access),
            **dict.fromkeys(snapshot_keys.KINDS, self.snapshot_keys),
            "run.end": RunEnd(self.snapshot_keys.forget),
            "handover.specialise": SpecialiseSpare(
                self.sessions, self.handovers, self.launches, self._cordons
            ),
            "handover.admit": AdmitReplica(self.sessions, self.handovers),
            "handover.rejoin": RejoinSpare(self.sessions, self.handovers, self.launches, self._cordons),
            "replica.stop": StopReplica(self.sessions),
            "handover.pin": PinKey(self.handovers),
            "handover.retire": RetireSpare(self.sessions, self.handovers),
            **dict.fromkeys(KINDS, self.snapshots),
            **dict.fromkeys(checkpoints.KINDS, self.checkpoints),
            "job.start": self._starts,
            "rank.kill": KillRank(self.sessions),
            "node.cordon": Cordon(self._cordons),
            "node.uncordon": Uncordon(self._cordons),
            "node.reset": self._reset,
            **dict.fromkeys(maintenance.KINDS, self._maintenance),
            **dict.fromkeys(rehearsal.KINDS, self._rehearsal),
            **dict.fromkeys(node_test.KINDS, self._node_test),
            "node.purge": Purge(self.remains, self.snapshots.snapshot_store, self.sessions, self._cordons),
            "fabric.setup": self.host_setup,
            "gpu.cap": self._caps,
            "spare.end": SpareEnd(self.sessions),
            "supervisor.end": SupervisorEnd(self.sessions),
            "spare.park": self._park,
            **dict.fromkeys(loans.KINDS, self._loans),
            "spare.enlist": runners.EnlistSpare(self.sessions, self._cordons),
            **dict.fromkeys(runners.KINDS, runners.ToRunner(self.sessions)),
            "evidence.collect": self.evidence,
        }

    async def devices(self) -> DeviceReport:
        """Return the body of GET /v1/devices."""
        found = {gpu: on for source in self._coverage.gpu_sources for gpu, on in source.processes.items()}
        report, root = self._recent.report(time.time()), Path(self._config.sysroot)
        return await asyncio.to_thread(with_processes, report, found, self.status(), root)

    def status(self) -> NodeStatus:
        """Return the node's current status."""
        config, cordon = self._config, self._cordons.state
        commands = {"gpu": config.reset_gpu, "reboot": config.reboot, "renew": config.renew}
        coverage = self._coverage
        sources = coverage.statuses()
        users = {
            int(gpu.removeprefix("gpu:")): [pid for pid, _ in processes]
            for source in coverage.gpu_sources
            for gpu, processes in source.processes.items()
        }
        self.sessions.locate_gpus(self.samples.index_of, users)
        self.remains.note_processes()
        return NodeStatus(
            node=config.node,
            url=self._url,
            serial=self._serial,
            boot_id=self._boot,
            memory_bytes=os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE"),
            request_bytes_max=BODY_BYTES_MAX,
            reads_some_shards=True,
            version=__version__,
            now_unix_s=time.time(),
            addresses=config.all_addresses,
            rack=config.rack,
            nvlink_domain=config.nvlink_domain,
            cooling_zone=config.cooling_zone,
            gpus=coverage.gpus,
            gpu_model=coverage.gpu_model,
            gpu_serials=coverage.gpu_serials,
            driver=coverage.driver,
            sources=sources,
            unmonitored=coverage.unmonitored(sources),
            disk=self._disk.status,
            config_warnings=[*self.home.config_warnings, *address_warnings(config.addresses)][:5],
            cordoned=bool(cordon.owner),
            cordon_reason=cordon.reason,
            cordon_owner=cordon.owner,
            quarantined=cordon.quarantined,
            frozen=self.freezes.scopes,
            frozen_by=self.freezes.by,
            fence=self.lease.fence,
            lease_holder=self.lease.holder if self.lease.live else "",
            lease_left_s=self.lease.left_s,
            cert_not_after_unix_s=identity.own_identity(self.home.trust).not_after_unix_s,
            ranks=list(
                map(self.snapshots.slot_senders.described, map(self._orders.vetted, self.sessions.ranks()))
            ),
            spares=list(map(self._loans.vetted, self.sessions.spares())),
            runners=self.sessions.runners(),
            complete=self.sessions.complete,
            exits=self.sessions.accounts.exits(),
            exiting=self.sessions.accounts.exiting(),
            running_op=self.dispatcher.running,
            resets=[name for name, command in commands.items() if command],
            power_caps=list(self._caps.caps.values()),
            series=sorted(self.snapshots.series),
            signs_snapshots=True,
            object_store=config.checkpoint_object,
            shared_store=config.checkpoint_shared,
            pacing=self._traffic.pacing,
            stream_seq=self.spool.seq,
            supervisors=self.sessions.accounts.supervisors(),
            parking=self.sessions.accounts.parking(),
            rehearsal=self._rehearsal.status(),
            preemption=read_notice(self.home.preemption_file),
            starting=self._starts.waiting(),
        )

    def _about_node(self) -> dict[str, Any]:
        """Not the reason for a cordon: it may name another user's job."""
        return {
            "node": self._config.node,
            "version": __version__,
            "cordoned": bool(self._cordons.state.owner),
        }

    async def run(self) -> None:
        """Serve until SIGTERM or SIGINT. Raises `AgentError` if a component fails."""
        loop = asyncio.get_running_loop()
        stop = stop_event()
        loop.set_exception_handler(_on_loop_error)
        runner = web.AppRunner(
            self._service.application(),
            access_log=None,
            shutdown_timeout=1.0,
            logger=server_log("gridagent.http"),
        )
        await runner.setup()
        open_home(self.home, self._config)
        await self._listen(runner)
        await self.sessions.start()
        parts = [
            self.spool.run(),
            self._reset.wait_for_earlier_command(),  # before any source reads
            self.sessions.sweep(),
            self._serve_jobs(),
            self._housekeeping(),
            self._rehearsal.sweep(),
            self._disk.run(),
            self.output.sweep(),
            self._traffic.run(),
            self._read_source("beat", Heartbeat(self._boot)),
        ]
        parts += [self._read_source(text, source) for text, source in self.sources.items()]
        tasks = [asyncio.ensure_future(part) for part in (stop.wait(), *parts)]
        gc.freeze()  # keep imported objects out of collections that may run while a job is stalled
        with contextlib.suppress(OSError):  # the log may be on a full disk
            for warning in address_warnings(self._config.addresses):
                print_notice(f"warning: {warning}")
            print_notice(f"node {self._config.node} listening on {self._url}")
        await self._until_one_ends(stop, tasks)
        self._node_test.close()
        await self.dispatcher.stop(SHUTDOWN_WAIT_S)
        await self._service.stop()
        await runner.cleanup()
        await self._rehearsal.close()
        await self.sessions.stop()
        await self.meetings.close()
        self.checkpoints.close()
        results: list[object] = []
        writer = tasks.pop(1)
        for group in (tasks, [writer]):  # writer last: sources wait until their readings are stored
            for task in group:
                task.cancel()
            results += await asyncio.gather(*group, return_exceptions=True)
        self.spool.close()
        self.log.close()
        for result in results:
            if isinstance(result, Exception):
                raise AgentError(f"an agent component failed: {result!r}; please report it") from result

    async def _until_one_ends(self, stop: asyncio.Event, tasks: list[asyncio.Task[Any]]) -> None:
        """Wait until `stop` is set or a task fails. A task that ends normally does not stop the agent."""
        while not stop.is_set():
            done, _ = await asyncio.wait(
                [task for task in tasks if not task.done()], return_when=asyncio.FIRST_COMPLETED
            )
            if any(task.exception() for task in done):
                return

    async def _listen(self, runner: web.AppRunner) -> None:
        """Bind the listener. A port that the kernel chose is reused after a restart if it is still free."""
        host, port = self._config.host, self._config.port
        choices = [*_previous_port(self.home.url_file), 0] if port == 0 else [port]
        for choice in choices:
            site = web.TCPSite(runner, host, choice, ssl_context=self._server_tls, backlog=BACKLOG)
            try:
                await site.start()
                break
            except OSError as error:
                if choice == choices[-1]:
                    raise ConfigError(f"cannot listen on {self._config.listen}: {error.strerror}") from error
        port = runner.addresses[0][1]
        for address in self._config.all_addresses[1:]:
            await web.SockSite(
                runner, _bound(address, port), ssl_context=self._server_tls, backlog=BACKLOG
            ).start()
        self._url = f"https://[{host}]:{port}" if ":" in host else f"https://{host}:{port}"
        if not _file_equals(self.home.url_file, self._url):  # a full disk must not prevent a restart
            identity.write_file(self.home.url_file, self._url.encode(), 0o600)

    async def _read_source(self, name: str, source: Source) -> None:
        """Append a source's readings to the spool. If it fails, note that there and stop reading it."""
        redactor = LogRedactor()
        try:
            async for reading in source:
                if reading.kind == "log" and isinstance(line := reading.v.get("line"), str):
                    reading.v["line"] = redactor.redacted(line)
                self.spool.append(reading.kind, reading.v)
                self._recent.take(reading.kind, reading.v, time.time())
                if reading.kind == "sample":
                    self.samples.take(reading.v)
        except (OSError, ValueError, KeyError, EOFError) as error:
            text = f"source {name} failed and is no longer read: {error!r}"
            self.spool.append("note", {"text": text})
            self._coverage.ended[name] = f"{text}; restart the agent"

    async def _serve_jobs(self) -> None:
        """Prepare each folder that the kubelet has made for a Job, before its pods need that."""
        while self.home.pods.is_dir():
            for folder in job_folders(self.home.pods):
                if not self.sessions.listens_in(folder):
                    with contextlib.suppress(OSError):  # the disk may be full for now
                        (folder / self.home.handovers.name).mkdir(mode=0o700, exist_ok=True)
                        publish_settings(folder, self._config)
                        show_to_jobs(self.home.cordon_flag)
                        await self.sessions.listen_in(folder)
            await asyncio.sleep(_NEW_JOBS_S)

    async def _housekeeping(self) -> None:
        renew_at_s = 0.0
        while True:
            self._park.reap()
            self._loans.sweep()
            open_home(self.home, self._config)
            self.sessions.leave_abandoned_folders()
            self._coverage.remember()
            self._maintenance.sweep()
            self.freezes.save()
            self.snapshots.sweep(self.sessions)
            self.snapshot_keys.sweep()
            self.checkpoints.sweep()
            self.remains.sweep()
            now_s = time.monotonic()
            if now_s >= renew_at_s:
                renew_at_s = now_s + RENEWAL_S
                await self._renew()
            await asyncio.sleep(HOUSEKEEPING_S)

    async def _renew(self) -> None:
        """Renew the node's certificate if due. A failure is noted in the spool and retried later."""
        from gridagent.common.enrolment import renew

        try:
            if not identity.renewal_due(self.home.trust, time.time()):
                return
            peer = await asyncio.to_thread(renew, self.home.root)
            for context in (self._server_tls, self._client_tls):
                identity.reload(context, self.home.trust)
        except (identity.IdentityError, OSError, ValueError) as error:  # e.g. the folder is being edited
            self.spool.append("note", {"text": f"the certificate could not be renewed: {error}"})
        else:
            self.spool.append("note", {"text": f"renewed the certificate of {peer}"})

    @functools.cached_property
    def _slot_claims(self) -> SlotClaims:
        return SlotClaims(self.snapshots.snapshot_store.slots, self._orders, self.sessions.ranks)

    async def _on_session_request(self, session: Session, ask: Ask) -> Any:
        match ask.kind:
            case "meet":
                return await self.meetings.meet(session.id, session.world_size, ask.args)
            case "slot_order" | "shelf" | "room" | "draft" | "wanted" | "snapshot" | "slots" | "left_slots":
                return await self.snapshots.handle_request(session, ask)
            case "job_slots" | "claim_slot":
                return self._slot_claims.answer(session, ask)
            case "snapshot_key":
                return self.snapshot_keys.take(session)
            case "node":
                return self._about_node()
            case "vault":
                return self.checkpoints.ensure_server()
            case "saved":
                figures = {
                    name: value for name in ("step", "bytes") if type(value := ask.args.get(name)) is int
                }
                path = str(ask.args.get("path"))[:PATH_CHARS_MAX]
                self.spool.append("checkpoint", {"job": session.job, "path": path, **figures})
                return {}
            case "damage" if self._allow_damage:
                return {}
            case "damage":
                raise OpFailed("this node's agent was not started with --allow-damage")
        raise OpFailed(f"unknown agent request {ask.kind!a}")


def _bound(address: str, port: int) -> socket.socket:
    """Bind a further address, even one whose link comes up only later. Raises `ConfigError`."""
    try:
        sock = new_socket(address)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        sock.setsockopt(socket.IPPROTO_IP, _IP_FREEBIND, 1)
        sock.bind((address, port))
    except OSError as error:
        raise ConfigError(
            f"cannot listen on {address}, port {port}: {error.strerror}; check addresses in agent.toml"
        ) from error
    return sock


def _file_equals(path: Path, text: str) -> bool:
    try:
        return path.read_bytes() == text.encode()
    except OSError:
        return False


def _previous_port(url_file: Path) -> list[int]:
    """Return the previous run's port as a list; empty if the file is missing or malformed."""
    try:
        port = url_file.read_bytes().rpartition(b":")[2].strip()
    except OSError:
        return []
    return [int(port)] if port.isdigit() and 0 < int(port[:6]) < 65536 else []


def serve(home: Home, *, allow_damage: bool) -> int:
    """Run the agent until SIGTERM. Raises `AgentError`."""
    config = home.config()
    home.prepare()
    make_room(BACKLOG)  # other agents connect ahead of a handover, which checks what it needs

    async def main() -> None:
        await Daemon(home, config, allow_damage=allow_damage).run()

    try:
        asyncio.run(main())
    except JournalError as error:
        raise ConfigError(str(error)) from error
    return 0


def _on_loop_error(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
    """Log event loop errors, except failed TLS handshakes and broken connections."""
    if not isinstance(context.get("exception"), ssl.SSLError | ConnectionError):
        loop.default_exception_handler(context)


class Heartbeat:
    """One record per second. A node without it counts as unmonitored.

    It counts from 1 at each agent start; the boot ID distinguishes a reboot from a restart.
    """

    def __init__(self, boot: str) -> None:
        self._boot = boot

    async def __aiter__(self) -> AsyncIterator[Reading]:
        seq = 0
        while True:
            seq += 1
            yield Reading("beat", {"boot": self._boot, "seq": seq})
            await asyncio.sleep(HEARTBEAT_S)


def with_processes(
    report: DeviceReport, found: Mapping[str, Processes], status: NodeStatus, root: Path
) -> DeviceReport:
    """Add the processes to the GPUs that have a current count. `root` contains /proc. May block."""
    roles = {spare.pid: "spare" for spare in status.spares if spare.connected}
    roles |= {rank.pid: f"{rank.job}/{rank.rank}" for rank in status.ranks if rank.connected}
    listed = {
        name: replace(
            gpu, processes=[_gpu_process(pid, mib, roles.get(pid, ""), root) for pid, mib in found[name]]
        )
        for name, gpu in report.devices.items()
        if name in found and "processes" in gpu.values
    }
    return replace(report, devices=report.devices | listed)


def _gpu_process(pid: int, mem_used_mib: int | None, role: str, root: Path) -> GpuProcess:
    folder, name, user = root / "proc" / str(pid), "", ""
    with contextlib.suppress(OSError, KeyError):  # it has ended, is hidden, or its user has no name here
        name = (folder / "comm").read_text(errors="replace").strip()
        user = str(folder.stat().st_uid)
        user = pwd.getpwuid(int(user)).pw_name
    return GpuProcess(pid=pid, mem_used_mib=mem_used_mib, name=name, user=user, role=role)

"""The controller's HTTP API, served to clients on a Unix socket and over HTTPS."""

import asyncio
import logging
import os
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

import msgspec
from aiohttp import web
from aiohttp.typedefs import Handler

from gridctl import __version__
from gridctl.client.spawn import BACKGROUND, mark_stopped
from gridctl.control.api import devices, digest, hosted, keys, kubernetes, metrics, protection, team, tenants
from gridctl.control.api.access import Access, Denied
from gridctl.control.api.approvals import Approvals
from gridctl.control.api.attestation import AttestationRoutes
from gridctl.control.api.fabric import FabricRoutes
from gridctl.control.api.limited.guard import TenantGuard
from gridctl.control.api.live import LIVE_S, PictureBuilder
from gridctl.control.api.logs import LogRoutes
from gridctl.control.api.routes import (
    ADMISSION,
    Route,
    any_segment,
    caller,
    json_response,
    read_body,
    shielded,
    whole_number,
)
from gridctl.control.archive import taps
from gridctl.control.checkpoints.manager import VERBS
from gridctl.control.controller import Controller
from gridctl.control.fleet.freezes import freeze
from gridctl.control.fleet.role import NotLeader
from gridctl.control.fleet.tenants import admin as tenant_admin
from gridctl.control.incidents import actions
from gridctl.control.incidents.evidence import collect
from gridctl.control.maintenance import manager, quarantine
from gridctl.control.runs import placement, rollout
from gridctl.control.slurm.manager import CHANGES, LISTS
from gridctl.detect.job.ended_jobs import listed_jobs
from gridctl.errors import ConfigError, GridctlError, Refused
from gridctl.model.cluster.slurm import SlurmRequest
from gridctl.model.display.live import update_between
from gridctl.model.display.notices import SilenceRequest
from gridctl.model.health.evidence import EvidenceRequest
from gridctl.model.health.findings import Finding
from gridctl.model.maintenance import MaintenanceRequest
from gridctl.model.plans import Gate, Request
from gridctl.model.recovery.checkpoints import CheckpointRequest
from gridctl.model.recovery.rehearsals import Rehearsal, RehearsalRequest
from gridctl.model.runs import Incident, IncidentAction
from gridctl.model.security.team import ADMIN, OPERATOR, VIEWER, StopRequest

#: The records stream sends a line at least this often.
RECORDS_S = 1.0
SLURM_S = 5.0
BODY_BYTES_MAX = 1 << 20
_ABOUT_THIS_PROCESS = ("/v1/health", "/v1/stop", "/v1/listen", "/v1/ca", "/metrics")

log = logging.getLogger("gridctl.control")


class Apply(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """POST /v1/apply"""

    plan: str
    gate: Gate | None = None
    dry_run: bool = False


class Freeze(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """POST /v1/freeze and /v1/thaw"""

    gate: Gate
    scope: str = "fleet"


class Service:
    """The API's request handlers. Sets `stop` when a client asks the controller to exit."""

    def __init__(self, controller: Controller, stop: asyncio.Event) -> None:
        self._controller = controller
        self._stop = stop
        self._since_unix_s = time.time()
        self._pictures = PictureBuilder(controller)
        self.url = ""  #: where it is served over HTTPS
        self._approvals = Approvals(controller)
        self._guard = TenantGuard(controller)
        self.routes = [
            *self._own_routes(),
            *self._approvals.routes(),
            *AttestationRoutes(controller.fleet).routes(),
            *FabricRoutes(controller.fleet, controller.path_probes).routes(),
            *LogRoutes(controller.fleet).routes(),
            *devices.routes(controller),
            *digest.routes(controller.fleet),
            *keys.routes(controller),
            *kubernetes.routes(controller.fleet),
            *metrics.routes(controller, self._since_unix_s),
            *protection.routes(controller),
            *team.routes(controller),
            *tenants.routes(controller.fleet),
            *hosted.routes(controller),
        ]

    def application(self, *, remote: bool = False) -> web.Application:
        """Return the application for the Unix socket or, with `remote`, for HTTPS."""
        access = Access(self._controller.fleet.home.trust, remote=remote)
        app = web.Application(
            middlewares=[_error_middleware, access.middleware], client_max_size=BODY_BYTES_MAX
        )
        app.middlewares.extend([self._leader_middleware, self._guard.middleware, self._approvals.middleware])
        access.add(app, self.routes)
        return app

    @web.middleware
    async def _leader_middleware(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        if request.path not in _ABOUT_THIS_PROCESS:
            joins = ADMISSION not in request
            await self._controller.fleet.role.admit(write=joins or request[ADMISSION].route.needs_leader)
        return await handler(request)

    def _own_routes(self) -> list[Route]:
        item = any_segment("id")
        return [
            Route("GET", "/v1/health", VIEWER, self._health),
            Route("GET", "/v1/view/{what}", VIEWER, self._view),
            Route("GET", "/v1/events", VIEWER, self._events),
            Route(
                "GET",
                "/v1/{what:run|plan|incident|risk|findings|steps|rehearsal}/" + item,
                VIEWER,
                self._get_item,
            ),
            Route("GET", "/v1/records", VIEWER, self._records),
            Route("GET", "/v1/live", VIEWER, self._live),
            Route("POST", "/v1/evidence", OPERATOR, self._evidence),
            Route("GET", f"/v1/job/{item}", VIEWER, self._job),
            *_verbs("/v1/checkpoint", VERBS, ("ls", "show", "diff"), self._checkpoint),
            *_verbs("/v1/slurm", LISTS + CHANGES, LISTS, self._slurm),
            *_verbs("/v1/{what:maintain}", manager.VERBS, ("list", "show", "preview"), self._maintenance),
            *_verbs("/v1/{what:quarantine}", quarantine.VERBS, ("list",), self._maintenance),
            *_verbs("/v1/rehearsal", ("preview", "start", "record"), ("preview",), self._rehearsal),
            Route("POST", f"/v1/rehearsal/{item}/stop", OPERATOR, self._stop_rehearsal),
            Route("POST", "/v1/latency", VIEWER, self._latency),
            Route("POST", "/v1/plan", OPERATOR, self._plan),
            Route("POST", "/v1/preview", VIEWER, self._preview, leader=True),
            Route("POST", "/v1/apply", OPERATOR, self._apply),
            *_verbs(f"/v1/run/{item}", ("abort", "rollback", "resume"), (), self._control_run),
            *_verbs(f"/v1/incident/{item}", tuple(actions.VERBS), (), self._incident_action),
            Route("POST", f"/v1/node/{any_segment('name')}/uncordon", OPERATOR, self._uncordon),
            Route("POST", f"/v1/node/{any_segment('name')}/cordon", OPERATOR, self._cordon),
            *_verbs("/v1", ("freeze", "thaw"), (), self._freeze),
            Route("GET", "/v1/rollout", VIEWER, self._rollout),
            Route("POST", "/v1/rollout/rearm", OPERATOR, self._rearm),
            Route("GET", "/v1/notify", VIEWER, self._notify, leader=True),
            Route("POST", "/v1/silence", OPERATOR, self._silence),
            Route("POST", f"/v1/silence/{item}/end", OPERATOR, self._unsilence),
            Route("POST", "/v1/stop", ADMIN, self._shutdown, leader=False),
        ]

    async def _health(self, request: web.Request) -> web.StreamResponse:
        controller = self._controller
        reachable = sum(node.reachable for node in controller.fleet.nodes.values())
        return json_response(
            {
                "pid": os.getpid(),
                "background": BACKGROUND in os.environ,
                "role": controller.fleet.role.name,
                "leader": controller.fleet.role.leader,
                "controllers": controller.fleet.role.urls,
                "problem": controller.fleet.role.problem,
                "lag_s": controller.fleet.poll.lag.lag_s,
                "samples_shed": controller.fleet.poll.lag.samples_shed,
                "url": self.url,
                "caller": caller(request),
                "version": __version__,
                "fleet": controller.fleet.config.fleet.name,
                "mode": "read-only" if controller.fleet.read_only else "acting",
                "holder": controller.fleet.lease.holder,
                "lease": controller.fleet.lease.held,
                "fence": controller.fleet.lease.fence,
                "since_unix_s": self._since_unix_s,
                "journal_seq": controller.fleet.state.seq,
                "journal_owed": sorted({audit["scope"] for audit in controller.fleet.state.unwritten}),
                "nodes_reachable": reachable,
                "followed": controller.streams.seqs,
                "runs_in_hand": sorted(controller.fleet.state.driven),
            }
        )

    async def _view(self, request: web.Request) -> web.StreamResponse:
        controller, state = self._controller, self._controller.fleet.state
        controller.fleet.refresh()
        nodes = [controller.fleet.nodes[name] for name in sorted(controller.fleet.nodes)]
        views: dict[str, Callable[[], Any]] = {
            "nodes": lambda: nodes,
            "judged-nodes": lambda: controller.assessor.with_verdicts(nodes),
            "jobs": lambda: listed_jobs(nodes),
            "spares": lambda: placement.judged_spares(controller.fleet, nodes),
            "slots": lambda: controller.spare_pool.rows(),
            "incidents": lambda: self._with_fixes(state.incidents.all(_limit(request))),
            "open-incidents": lambda: self._with_fixes(state.incidents.open()),
            "stalls": lambda: list(controller.scenes.now().stalls.values()),
            "plans": lambda: list(state.plans.values()),
            "runs": state.all_runs,
            "rehearsals": lambda: list(state.rehearsals.values())[-_limit(request) :],
            "risk": controller.assessor.all_risks,
            "tenants": lambda: tenant_admin.rows(controller.fleet),
            "places": lambda: placement.node_places(controller.fleet),
        }
        view = views.get(request.match_info["what"])
        if view is None:
            raise Refused("bad-request", f"unknown view {request.match_info['what']!a}")
        if request.match_info["what"] == "places" and not controller.fleet.slurm.nodes:
            with suppress(GridctlError, TimeoutError):  # just started: Slurm was not queried yet
                await asyncio.wait_for(controller.scheduler.poll_now(), SLURM_S)
        if request.match_info["what"] == "places" and controller.fleet.config.kubernetes:
            with suppress(TimeoutError):
                await asyncio.wait_for(controller.fleet.kubernetes.settled(), SLURM_S)
        return json_response(view())

    async def _get_item(self, request: web.Request) -> web.StreamResponse:
        state = self._controller.fleet.state
        find: dict[str, Callable[[str], Any]] = {
            "run": state.run,
            "plan": state.plan,
            "incident": lambda name: self._with_fixes([state.incident(name)])[0],
            "risk": self._controller.assessor.risk_for,
            "findings": self._findings,
            "rehearsal": self._controller.rehearsals.find,
            "steps": self._controller.fleet.steps.newest,
        }
        return json_response(find[request.match_info["what"]](request.match_info["id"]))

    def _with_fixes(self, incidents: list[Incident]) -> list[Incident]:
        return list(map(self._controller.scenes.now().with_fix, incidents))

    def _findings(self, node: str) -> list[Finding]:
        if node not in self._controller.fleet.nodes:
            raise Refused("unknown-node", f"the fleet has no node {node!r}; `gridctl nodes` lists them")
        return self._controller.monitor.findings(node)

    async def _events(self, request: web.Request) -> web.StreamResponse:
        after = whole_number(request, "after")
        response = web.StreamResponse(headers={"Content-Type": "application/jsonl"})
        await response.prepare(request)
        with suppress(ConnectionError):  # the client disconnected
            async for record in self._controller.fleet.state.events(after):
                await response.write(msgspec.json.encode(record) + b"\n")
        return response

    async def _records(self, request: web.Request) -> web.StreamResponse:
        """Stream a recording: its `Beginning`, then records as they arrive, or an empty line each second."""
        controller = self._controller
        names = frozenset(request.query.getall("node", []))
        switches = controller.monitor.switches()
        beginning, before = taps.beginning(controller.fleet.nodes, names, time.time(), switches)
        response = web.StreamResponse(headers={"Content-Type": "application/jsonl"})
        with suppress(ConnectionError), controller.taps.open(names, before) as tap:
            await response.prepare(request)
            await response.write(msgspec.json.encode(beginning) + b"\n")
            while True:
                records = await tap.batch(RECORDS_S)
                await response.write(b"".join(msgspec.json.encode(r) + b"\n" for r in records) or b"\n")
        return response

    async def _live(self, request: web.Request) -> web.StreamResponse:
        """Stream one console update per second. A slow client gets the difference since its last line."""
        response = web.StreamResponse(headers={"Content-Type": "application/jsonl"})
        sent, role = None, self._controller.fleet.role
        cut_off = bool(role.problem)
        await response.prepare(request)
        with suppress(ConnectionError):
            while cut_off or not role.problem:  # else the console should look for a better controller
                cut_off = bool(role.problem)
                next_s = time.monotonic() + LIVE_S
                now = await self._guard.picture(request, self._pictures.current())
                line = msgspec.structs.replace(
                    update_between(sent, now), team=self._approvals.team(caller(request))
                )
                await response.write(msgspec.json.encode(line) + b"\n")
                sent = now
                await asyncio.sleep(max(next_s - time.monotonic(), LIVE_S / 2))
        return response

    async def _evidence(self, request: web.Request) -> web.StreamResponse:
        fleet, body = self._controller.fleet, await read_body(request, EvidenceRequest)
        if caller(request).remote:  # their folder is on another machine, and ours are not theirs to choose
            body = msgspec.structs.replace(body, folder=str(fleet.home.evidence))
        return json_response(await shielded(collect(fleet, body)))

    async def _job(self, request: web.Request) -> web.StreamResponse:
        """Return a job from a fresh poll, for clients that are about to change it."""
        name = request.match_info["id"]
        for job in listed_jobs((await self._controller.fleet.survey(set())).values()):
            if job.name == name:
                return json_response(job)
        raise Refused("unknown-job", f"no running job {name!r}; `gridctl jobs` lists them")

    async def _checkpoint(self, request: web.Request) -> web.StreamResponse:
        self._controller.fleet.refresh()
        body = await read_body(request, CheckpointRequest)
        return json_response(
            await shielded(self._controller.checkpoint_manager.handle(request.match_info["verb"], body))
        )

    async def _slurm(self, request: web.Request) -> web.StreamResponse:
        self._controller.fleet.refresh()
        body = await read_body(request, SlurmRequest)
        return json_response(
            await shielded(self._controller.scheduler.handle(request.match_info["verb"], body))
        )

    async def _maintenance(self, request: web.Request) -> web.StreamResponse:
        controller, body = self._controller, await read_body(request, MaintenanceRequest)
        controller.fleet.refresh()
        service = (
            controller.maintenance_manager
            if request.match_info["what"] == "maintain"
            else controller.quarantine_manager
        )
        return json_response(await shielded(service.handle(request.match_info["verb"], body)))

    async def _rehearsal(self, request: web.Request) -> web.StreamResponse:
        rehearsals, verb = self._controller.rehearsals, request.match_info["verb"]
        if verb == "record":
            return json_response(rehearsals.record(await read_body(request, Rehearsal)))
        body = await read_body(request, RehearsalRequest)
        return json_response(
            await (shielded(rehearsals.start(body)) if verb == "start" else rehearsals.preview(body))
        )

    async def _stop_rehearsal(self, request: web.Request) -> web.StreamResponse:
        gate = await read_body(request, Gate)
        return json_response(await shielded(self._controller.rehearsals.stop(request.match_info["id"], gate)))

    async def _latency(self, request: web.Request) -> web.StreamResponse:
        return json_response(await placement.latencies(self._controller.fleet))

    async def _plan(self, request: web.Request) -> web.StreamResponse:
        if self._controller.fleet.read_only:
            return await self._preview(request)
        return json_response(await self._controller.runs.plan(await read_body(request, Request)))

    async def _preview(self, request: web.Request) -> web.StreamResponse:
        return json_response(await self._controller.runs.preview(await read_body(request, Request)))

    async def _apply(self, request: web.Request) -> web.StreamResponse:
        body = await read_body(request, Apply)
        if body.dry_run:
            return json_response(self._controller.runs.dry_run(body.plan))
        if body.gate is None:
            raise Refused(
                "not-confirmed", f"plan {body.plan} needs confirmation: a name or --yes, and a reason"
            )
        return json_response(await shielded(self._controller.runs.apply(body.plan, body.gate)))

    async def _control_run(self, request: web.Request) -> web.StreamResponse:
        controller = self._controller
        if "dry_run" in request.query:
            return json_response(
                controller.runs.dry_run_control(request.match_info["id"], request.match_info["verb"])
            )
        gate = await read_body(request, Gate)
        verbs = {
            "abort": controller.runs.abort,
            "rollback": controller.runs.rollback,
            "resume": controller.runs.resume,
        }
        return json_response(
            await shielded(verbs[request.match_info["verb"]](request.match_info["id"], gate))
        )

    async def _incident_action(self, request: web.Request) -> web.StreamResponse:
        controller, route = self._controller, request.match_info
        if why := controller.fleet.read_only:
            raise Refused("read-only", f"this controller cannot make changes: {why}")
        return json_response(
            actions.apply_action(
                controller.fleet.state, route["id"], route["verb"], await read_body(request, IncidentAction)
            )
        )

    async def _freeze(self, request: web.Request) -> web.StreamResponse:
        body = await read_body(request, Freeze)
        frozen = request.match_info["verb"] == "freeze"
        return json_response(
            await shielded(freeze(self._controller.fleet, body.scope, body.gate, frozen=frozen))
        )

    async def _cordon(self, request: web.Request) -> web.StreamResponse:
        gate = await read_body(request, Gate)
        return json_response(await shielded(self._controller.runs.cordon(request.match_info["name"], gate)))

    async def _uncordon(self, request: web.Request) -> web.StreamResponse:
        gate = await read_body(request, Gate)
        return json_response(await shielded(self._controller.runs.uncordon(request.match_info["name"], gate)))

    async def _rollout(self, request: web.Request) -> web.StreamResponse:
        return json_response(rollout.status_with_nodes(self._controller.fleet))

    async def _rearm(self, request: web.Request) -> web.StreamResponse:
        return json_response(rollout.rearm(self._controller.fleet, await read_body(request, Gate)))

    async def _notify(self, request: web.Request) -> web.StreamResponse:
        return json_response(self._controller.notifier.status())

    async def _silence(self, request: web.Request) -> web.StreamResponse:
        self._controller.fleet.check_may_act()
        return json_response(self._controller.notifier.silence(await read_body(request, SilenceRequest)))

    async def _unsilence(self, request: web.Request) -> web.StreamResponse:
        self._controller.fleet.check_may_act()
        gate = await read_body(request, Gate)
        return json_response(
            self._controller.notifier.unsilence(request.match_info["id"], gate.who, gate.reason)
        )

    async def _shutdown(self, request: web.Request) -> web.StreamResponse:
        if request.body_exists or caller(request).remote:
            fleet, body = self._controller.fleet, await read_body(request, StopRequest)
            if fleet.state.driven and not body.force:
                runs = ", ".join(sorted(fleet.state.driven))
                raise Refused("busy", f"{runs} is in progress: wait, or `gridctl controller stop --force`")
            with suppress(Refused):  # a standby, or a full disk
                fleet.state.append(
                    "audit", {"what": "stop-controller", "who": body.who, "reason": body.reason}
                )
            mark_stopped(fleet.home, body)
        self._stop.set()
        return json_response({"pid": os.getpid()})


def _limit(request: web.Request) -> int:
    """Return the `limit` parameter: how many of the newest items to return; 0 for all."""
    return max(0, whole_number(request, "limit"))


def _verbs(prefix: str, verbs: Sequence[str], reading: Sequence[str], handler: Handler) -> list[Route]:
    """Return a route for each verb. A viewer may call those in `reading`."""
    return [
        Route("POST", f"{prefix}/{{verb:{verb}}}", VIEWER if verb in reading else OPERATOR, handler)
        for verb in verbs
    ]


@web.middleware
async def _error_middleware(request: web.Request, handler: Handler) -> web.StreamResponse:
    try:
        return await handler(request)
    except Refused as refused:
        status = 403 if isinstance(refused, Denied) else 404 if refused.code.startswith("unknown-") else 409
        body = {"code": refused.code, "text": refused.text, "blockers": list(refused.blockers)}
        if isinstance(refused, NotLeader):
            body["leader"] = refused.leader
        return json_response(body, status)
    except web.HTTPException as error:
        text = f"{request.method} {ascii(request.path)[1:-1]}: {error.reason}"
        return json_response({"code": "bad-request", "text": text}, error.status)
    except GridctlError as error:
        code = "config" if isinstance(error, ConfigError) else "failed"
        return json_response({"code": code, "text": str(error)}, 500)
    except ConnectionError:
        raise  # the client disconnected
    except Exception as error:
        log.exception("%s %s failed", request.method, ascii(request.path))
        return json_response({"code": "internal", "text": f"the controller failed: {error!r}"}, 500)

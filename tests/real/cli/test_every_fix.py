"""Every kind of incident is opened in a real controller, and `gridctl fix --yes` does what it recommends.

The nodes are simulated, so they can be cordoned, quarantined and reset, but move no training state. Of a
recommendation that moves ranks, this test sees the real planner's plan; test_fix.py runs such plans.
"""

import asyncio
import gzip
import hashlib
import json
import shlex
import socket
import tarfile
import tempfile
import threading
import time
from contextlib import AsyncExitStack, closing, contextmanager, suppress
from functools import partial
from pathlib import Path

import msgspec
import pytest
from aiohttp import web
from msgspec.structs import replace

from gridagent import wire
from gridagent.common.identity import server_context
from gridagent.wire.batches import Packer
from gridctl.cli.app import run
from gridctl.cli.output import wrap
from gridctl.cli.page import to_full_builtins
from gridctl.client.spawn import connect_running
from gridctl.control.api.listeners import listening
from gridctl.control.controller import Controller
from gridctl.control.services import Service
from gridctl.demo.simulation import world
from gridctl.demo.simulation.node import SimulatedNode
from gridctl.home import Home
from gridctl.journal.state import close_incident
from gridctl.model.health.actions import strength
from gridctl.model.health.findings import Finding
from gridctl.model.records import parse
from gridctl.model.runs import Incident
from gridctl.runbook import advice
from gridctl.trust.authority import Authority
from support.fleets.swap_fleet import wait_for
from support.samples.incident_kinds import incident_kinds

HOST, YES = "127.0.0.1", ("--yes", "--reason", "a test")
JOBS = {name: world.Job(name, [f"{name}{n}" for n in range(3)], 100, 0.5, 400) for name in "wdfl"}
SPARES = [f"s{n}" for n in range(5)]
#: Kind -> its job (d: a rank is dead, f: frozen, l: on a lost node, w: well), and the plan for it.
MOVING = {
    "job_hung": ("f", "fence"),
    "rank_died": ("d", "recover-rank"),
    "job_failed": ("d", "recover-rank"),
    "rank_silent": ("l", "recover-node"),
    "node_lost": ("l", "recover-node"),
    "node_drained": ("w", "hot-swap"),
}
#: These exist only in a job that takes quorum steps: see `fix` in control/test_replicas.py.
WITH_TORCH = {"replica_left_out", "quorum_lost"}
OF_A_JOB = {
    "job_died",
    "script_failed",
    "protection_lost",
    "loss_spike",
    "silent_hang",
    "job_slow",
    "steps_differ",
}
ARCHIVE = gzip.compress(bytes(tarfile.RECORDSIZE))  # an empty tar file


class Node(SimulatedNode):
    """Its hardware is a list of the resets that it was given."""

    def __init__(self, name, folder, crl):
        super().__init__(name, folder, time.time(), crl)
        self._job = JOBS.get(name[0])
        self.resets, self.boot, self.rank, self.answers = [], "boot", {}, True

    async def handle(self, request):
        if not self.answers:
            request.transport.abort()
            return web.Response()
        if request.path.startswith("/v1/evidence/"):
            return web.Response(body=ARCHIVE[int(request.query.get("offset", 0)) :])
        return await super().handle(request)

    async def _operate(self, op):
        now = time.time()
        if op.kind == "evidence.collect":
            digest = hashlib.sha256(ARCHIVE).hexdigest()
            value = wire.Evidence(id=op.id, bytes=len(ARCHIVE), sha256=digest, t_unix_s=now)
        elif op.kind == "node.reset":
            self.resets.append(op.args.get("device", "reboot"))
            self.boot = self.boot if "device" in op.args else op.id
            value = wire.ResetReport(status=0, t_unix_s=now)
        else:
            return await super()._operate(op)
        done = wire.OpStatus(id=op.id, kind=op.kind, run=op.run, state="done", t_unix_s=now, value=value)
        return self._ops.setdefault(op.id, done)

    async def _stream(self, request):
        response, packer = web.StreamResponse(), Packer()
        await response.prepare(request)
        with suppress(ConnectionError):
            while self.answers:
                gpu = {"device": "gpu:0", "v": {"temp_c": 30, "processes": 0}}
                readings = [("beat", {"boot": "boot", "seq": self._seq}), ("sample", gpu)]
                for one in readings:
                    packer.add(self.record(time.time() - self._start_unix_s, one))
                await response.write(packer.line(time.monotonic()))
                await asyncio.sleep(0.05 if self.name == "idle" else 1)
        return response

    def _status(self):
        status = super()._status()
        spare = wire.SpareStatus(
            session=f"s-{self.name}", pid=1, connected=True, state="parked", environment={}, gpus=[*range(8)]
        )
        ranks = [replace(rank, ward=(rank.rank - 1) % 3, **self.rank) for rank in status.ranks]
        spares = [spare] * (self.name in SPARES)
        return replace(status, boot_id=self.boot, rack=self.name, ranks=ranks, spares=spares)


class Pausable(Controller):
    """Its periodic services wait for `ticking`. It has no signer, which would ask the user's keyring."""

    def __init__(self, home):
        super().__init__(home)
        self.ticking = asyncio.Lock()

    def _services(self):
        return tuple(
            Service(one.doing, one.tick and partial(self._tick, one.tick), one.close, one.stage)
            for one in super()._services()
            if one.tick != self.signer.tick
        )

    async def _tick(self, tick):
        async with self.ticking:
            await tick()


class Site:
    """The controller and the nodes run in a thread, the commands in the test's."""

    def __init__(self, home, capfd):
        self.home, self.capfd, self.nodes, self.count = home, capfd, {}, 0
        self.typed = set()  #: a command that many kinds share is run once
        self.loop, self.exits = asyncio.new_event_loop(), AsyncExitStack()

    def do(self, coroutine):
        return asyncio.run_coroutine_threadsafe(coroutine, self.loop).result(120)

    def call(self, function):
        async def called():
            return function()

        return self.do(called())

    async def start(self):
        home = self.home
        authority = Authority.ephemeral(home.trust, "test")
        for name in ("idle", *SPARES, *(name for job in JOBS.values() for name in job.nodes)):
            folder = home.state / "nodes" / name
            node = self.nodes[name] = Node(name, folder, (home.trust / "crl.pem").read_bytes())
            authority.write_identity(folder / "trust", "node", name, [HOST])
            port, server = socket.create_server((HOST, 0)), web.Server(node.handle, access_log=None)
            node.url = f"https://{HOST}:{port.getsockname()[1]}"
            served = await self.loop.create_server(server, sock=port, ssl=server_context(folder / "trust"))
            self.exits.push_async_callback(server.shutdown, 0.01)
            self.exits.callback(served.close)
        entries = "".join(f'[[node]]\nname = "{n.name}"\nurl = "{n.url}"\n' for n in self.nodes.values())
        home.fleet_file.write_text(f'[fleet]\nname = "test"\n{entries}')
        self.controller = Pausable(home)
        self.state = self.controller.fleet.state
        self.exits.push_async_callback(self.controller.close)
        await self.controller.start()
        await self.exits.enter_async_context(listening(self.controller, asyncio.Event(), ""))

    @contextmanager
    def paused(self):
        """Hold the services back, which rightly close an incident whose cause they cannot find."""
        self.do(self.controller.ticking.acquire())
        try:
            yield
        finally:
            self.call(self.controller.ticking.release)

    def cli(self, *words):
        """Return the exit code, stdout and stderr."""
        self.capfd.readouterr()
        with pytest.raises(SystemExit) as ended:
            run(list(words))
        return ended.value.code or 0, *self.capfd.readouterr()

    def ok(self, *words):
        code, out, err = self.cli(*words)
        assert code == 0, (words, out, err)
        return out

    def open(self, kind, action, node, job=""):
        """Journal an incident and its finding, as the monitor does."""
        self.count += 1
        name = f"i-{self.count:08}"
        about = {"kind": kind, "node": node, "job": job}
        opening = {"incident": name, "state": "open", "title": kind, **about}
        found = Finding(
            t_unix_s=time.time(),
            device="gpu:0",
            severity="warning",
            action=action,
            layer="kernel",
            fault="node",
            **about,
        )

        def append():
            self.state.write(parse("incident", opening))
            if action:
                self.state.write(parse("finding", {**msgspec.to_builtins(found), "incident": name}))

        self.call(append)
        return name

    def fix_of(self, name):
        return to_full_builtins(self.client.get("incident", name, Incident).fix)

    def stall(self, job, **second):
        """Stop a job's steps 90 s ago. Its rank 1 gets the fields `second`."""
        last = {"step": 100, "t_step_unix_s": time.time() - 90}
        others = {"state": "training" if "stopped_unix_s" in second else "standing"}
        for number, name in enumerate(JOBS[job].nodes):
            self.nodes[name].rank = last | (second if number == 1 else others)


@pytest.fixture
def site(monkeypatch, capfd):
    with tempfile.TemporaryDirectory(dir="/tmp") as folder:
        monkeypatch.setenv("GRIDCTL_HOME", folder)
        monkeypatch.setattr("gridctl.cli.follow.POLL_S", 0.02)
        monkeypatch.setattr("gridctl.control.ladder.observer._SHARE", float("inf"))  # never an earlier case's
        made = Site(Home.at(Path(folder)), capfd)
        thread = threading.Thread(target=made.loop.run_forever, daemon=True)
        thread.start()
        try:
            made.do(made.start())
            with closing(connect_running(made.home)) as made.client:
                yield made
        finally:
            made.do(made.exits.aclose())
            made.loop.call_soon_threadsafe(made.loop.stop)
            thread.join()


def cases():
    """Return each kind with its strongest action, and each other action with some kind."""
    pairs = sorted(incident_kinds(), key=lambda pair: (bool(pair[1]), strength(pair[1]), pair))
    pairs = [pair for pair in pairs if pair[0] not in (*MOVING, *WITH_TORCH)]
    by_kind = {kind: (kind, action) for kind, action in pairs}
    by_action = {action: (kind, action) for kind, action in (*pairs, *by_kind.values())}
    return sorted({*by_kind.values(), *by_action.values()})


def fits_a_screen(text):
    assert text.startswith("verdict: "), text
    assert sum(len(wrap(line, 65)) for line in text.splitlines()) <= 24, text


def carry_out(site, kind, action):
    """Return what was done. A person's part is typed as `fix` has printed it."""
    node, job = site.nodes["idle"], "w" * (kind in OF_A_JOB)
    with site.paused():
        name, node.resets = site.open(kind, action, "" if job else "idle", job), []
        if kind.startswith("quarantine") and not action:
            site.ok("quarantine", "add", "idle", *YES)
        fix = site.fix_of(name)
        assert action or fix["text"] != advice.READ_FINDINGS[0], f"{kind} has no recommendation"
        code, out, err = site.cli("fix", name, *YES)
    fits_a_screen(err + out)
    assert fix["text"] in err + out
    assert code == (3 if fix["action"] == "person" else 0), out + err
    if fix["action"] == "reset":
        assert (node.resets, node._status().cordoned) == (fix["devices"] or ["reboot"], True)
        wait_for("the incident's end, after its run's", lambda: site.state.incident(name).state == "closed")
        done = node.resets[0]
    else:
        assert fix["action"] in ("person", "nothing"), f"say in MOVING what is planned for {kind}"
        assert (node.resets, site.state.incident(name).runs) == ([], [])
        done = type_command(site, name, fix["command"]) if fix["command"] else fix["action"]
    for incident in site.call(site.state.incidents.open):
        if incident.node == "idle" or incident.id == name:
            site.call(lambda i=incident: close_incident(site.state, i.id, "the next case"))
    if node._status().quarantined:
        site.ok("quarantine", "release", "idle", *YES)
    if node._status().cordoned:
        site.ok("uncordon", "idle", *YES)
    return done


def type_command(site, name, command):
    node, words = site.nodes["idle"], shlex.split(command)[1:]
    verb = " ".join(words[: 2 if words[0] == "quarantine" else 1])
    if command in site.typed:
        return verb
    site.typed.add(command)
    if verb in ("cordon", "quarantine add"):
        site.ok(*words, *YES)
        wait_for("the cordon", lambda: node._status().cordoned)
        assert node._status().quarantined == (verb != "cordon")
    elif verb == "collect":
        site.ok(*words)
        assert Path(site.state.incident(name).evidence[-1]["file"]).read_bytes() == ARCHIVE
    elif verb in ("quarantine return", "prove", "policy", "doctor", "logs"):
        site.ok(*words, "--help")  # these need a real node, or look at this machine
    else:
        site.ok(*words)
    return verb


@pytest.mark.matrix
def test_every_kind_of_incident_is_opened_and_its_recommendation_carried_out(site, monkeypatch):
    monkeypatch.chdir(site.home.state)
    site.stall("d", state="lost", connected=False, mark="100 abc")
    site.stall("f", stopped_unix_s=time.time() - 90)
    site.stall("l")
    site.do(site.controller.fleet.poll.poll_now({"l1"}))
    site.nodes["l1"].answers = False

    done = {carry_out(site, kind, action) for kind, action in cases()}
    assert {"gpu:0", "reboot", "cordon", "quarantine add", "collect", "person", "nothing"} <= done

    for kind, (job, runbook) in MOVING.items():
        name = site.open(kind, "", f"{job}1", job * (job != "w"))
        wait_for(f"{runbook} for {kind}", lambda n=name, r=runbook: site.fix_of(n)["action"] == r)
        plan = json.loads(site.ok("fix", name, "--dry-run", "-o", "json"))
        shown = site.ok("fix", name, "--dry-run")
        fits_a_screen(shown)
        assert (plan["runbook"], plan["job"]) == (runbook, job)
        if runbook == "fence":
            assert "`kill -CONT 4100` on f1" in shown
        else:
            assert [(move["rank"], move["target"]["node"] in SPARES) for move in plan["moves"]] == [(1, True)]
            assert (plan["cost"]["stalled_s"] >= 90) == ("stalled:" in shown) == (job != "w")
        assert "Steps" in site.ok("fix", name, "--dry-run", "-o", "wide")

    code, _, err = site.cli("swap", "plan", "idle")
    assert (code, err.splitlines()[0]) == (3, "verdict: NOT POSSIBLE (nothing-to-move); nothing was done")

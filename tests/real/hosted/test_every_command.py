"""Every command works under a context as on the controller's host, or has a stated reason not to."""

import gzip
import hashlib
import json
import re
import shlex
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any, NamedTuple

import pytest
import typer
from keyring.backends import SecretService

from gridctl.cli import complete
from gridctl.cli.app import root, run
from gridctl.cli.exits import Exit
from gridctl.client.api import Client
from gridctl.common import contexts
from gridctl.control.hosted.calls import CALLS
from gridctl.errors import Refused
from gridctl.home import Home
from support.fleets.command_line import OnTerminal
from support.fleets.swap_fleet import SwapFleet, kill_controller, parked, swap_fleet, training, wait_for
from support.fleets.team import laptop
from support.samples.incident_story import RAW
from support.services.processes import command_lines
from support.services.secret_service import secret_service

#: These read the controller's files. A viewer gets the same stdout, stderr and exit code as the host.
SAME = {
    "ask": 0,
    "ask swaps --until 2200-01-01 --by rack -o json": 0,
    "sql \"SELECT *, 'nan'::DOUBLE, 1::HUGEINT << 100, 1.0, 'a'::BLOB, [1] FROM runs\" -o json": 0,
    "sql 'SELECT nothing FROM runs'": 1,
    "review --week this -f json": 0,
    "incident report {incident} -f json": 0,
    "incident compare {incident} i-none": 4,
    "audit show -o json": 0,
    "audit verify -o json": 0,
    "audit export --after 3": 0,
    "audit key": 0,
    "journal verify": 0,
    "history stats -o json": 0,
    "policy list -o json": 0,
    "policy show 'xid 48'": 0,
    "diagnose kernel.log -o json": 0,
    "replay incident.jsonl.gz": 0,
    "finops goodput --nodes 8 -o json": 0,
    "finops spares --nodes 8 -o json": 0,
    "finops forecast --nodes 8 -o json": 0,
    "finops restart --nodes 8 -o json": 0,
    "risk --skill -o json": 0,
    "doctor": 0,
    "config show -o json": 0,
    "config validate": 0,
}
#: More cases of the same commands, for `make matrix`.
SAME_TOO = {
    "ask mttr --where nothing=1": 2,
    "ask lemons --until 2200-01-01 --explain": 0,
    "ask slo --until 2200-01-01": 0,
    "sql --schema": 0,
    "sql 'FROM range(5)' --limit 2": 0,
    "sql \"FROM read_text('{root}/trust/operator.key')\"": 1,
    "review -f html": 0,
    "incident report {incident} -f html": 0,
    "incident compare {incident} {incident}": 0,
    "incident record {incident} --out incident.jsonl.gz": 2,
    "incident record {incident} --out none/a.jsonl": 1,
    "history export all.duckdb": 1,
    "history retain --dry-run": 0,
    "audit verify --checkpoints kernel.log --checkpoints {root}/checkpoints.jsonl": 0,
    "audit verify --key wrong": 7,
    "audit verify --path {root}/journal": 0,
}
#: These succeed for an operator, in this order. "> name" keeps the printed id, and "!" confirms.
SUCCEED = """
    fleet; nodes; jobs; spares; topology; latency; rehearsals; standby list; checkpoint list; policy status
    digest; spares slots; checkpoint advise {job} --stall 1s; checkpoint start {job} --every 5 --dry-run
    snapshot {job} --every 5 --dry-run; record --out live.jsonl --for 0.1s
    swap plan n2 > plan; swap apply {plan} ! > run; run list; run show {run}; run attach {run}
    incidents --all > incident; incident show {incident}; incident reopen {incident} !
    incident note {incident} seen; incident link {incident} https://example.org/1 !; incident ack {incident} !
    incident assign {incident} bob !; collect {incident} --out evidence
    incident close {incident} --verdict unknown !; reset plan n2 --reboot > reset
    reset apply {reset} --dry-run; uncordon n2 !; freeze {job} !; thaw {job} !
    maintain plan --nodes n2 --window now+4h > window; maintain list; maintain show {window}
    tenant list
    keys status
    scorecard fleet; scorecard nodes; finops report --runs 200 --out costs.html
    quarantine list; notify status; notify silence node=n1 --for 1h ! > silence; notify unsilence {silence} !
    audit sign; history compact; history retain; history export all.duckdb
    incident record {incident} --out incident.jsonl.gz
    simulate --nodes 2 --hours 0.5 --out made.jsonl; detect score made.jsonl; help exit-codes; version
    controller status; team list; context list; approvals
    attest status; fabric paths; gpus; logs {job} --tail 1; config schema; help schema; help man pages
"""
#: These only call the API, and need what this fleet lacks. The controller refuses them in the same words.
REFUSED = """
    incident merge i-a --into i-b !; recover rank none; recover node none; recover device none 0; grow none !
    recover restart none; prove none !; fix none !
    recover rollback none; recover fence none; recover apply p-none !; degrade shares none --restore !
    degrade power none --restore !; run abort r-none !; run rollback r-none !; run resume r-none !
    spares hold 1 !; spares release !; standby add none 0 !; standby drop none 0 !; checkpoint stop none !
    checkpoint show none; checkpoint diff a b; checkpoint verify none; checkpoint restore none !
    checkpoint now none !
    checkpoint pin none !; checkpoint gc none !; keys rotate none !; keys retire none !
    maintain replan m-none; maintain apply m-none !; maintain done m-none n1 !; maintain pause m-none !
    maintain resume m-none !; maintain cancel m-none !; quarantine add none !; quarantine return none !
    quarantine release none !; policy rearm !; rehearse --nodes none[1-3] --dry-run
    slurm nodes; slurm jobs; slurm reservations; slurm drain n1 !; slurm resume n1 !; slurm reboot n1 !
    slurm shrink n1 !; slurm down n1 !; slurm reserve n1 --minutes 5 !; slurm unreserve none !
    attest verify none; attest baseline none; fabric check none; fabric setup none
    fabric undo none --dry-run
    keys lock none !
    deploy firewall none
    cordon none !; swap now none !; tenant show none
    slurm signal 1 USR1 !; deny approval-9 !; checkpoint export none out !; ha status; kube nodes; kube jobs
"""
#: These refuse under a context, for this reason.
HOST_ONLY = {
    "init other": "creates the CA",
    "grant eve eve-trust !": "writes a key that nodes accept",
    **dict.fromkeys(("deploy systemd", "deploy prometheus"), "describes the host's own set-up"),
    "keys replace-issuer !": "needs the root key",
    "watch": "is the controller",
    "controller start": "starts a process on the host",
    "history import all.duckdb": "needs a home in which no controller has run",
    "backup create made.age": "copies the CA's keys",
    "backup restore kernel.log": "makes a controller's home",
    **dict.fromkeys(
        (
            "ha enable --database - --listen 127.0.0.1:0 !",
            "ha invite file",
            "ha join file --listen 127.0.0.1:0",
            "ha forget none",
            "ha disable !",
        ),
        "needs the database's URL and key",
    ),
}
_TEAM = "tests/real/cli/test_team.py runs it from a laptop"
OTHERWISE = {
    "tui": "see `the_console_and_completion_work`",
    "notify test": "see `no_secret_leaves`",
    **dict.fromkeys(("tenant add", "tenant change", "tenant remove"), "see tests/real/cli/test_tenant.py"),
    "attest forget": "only calls the API, as an admin: see tests/real/trust/test_attest_commands.py",
    **dict.fromkeys(("keys split", "keys unlock", "keys merge"), "see tests/real/trust/test_keys.py"),
    "backup verify": "reads only the file that it is given",
    "demo": "runs a fleet of its own, whatever the context",
    "launch": "starts a job on this machine, whatever the context",
    **dict.fromkeys(("jobs stop", "jobs remove"), "acts on the jobs of a folder: see tests/real/launch"),
    **dict.fromkeys(("context add", "context use", "context remove"), "manages the laptop's own files"),
    **dict.fromkeys(("team invite", "approve", "controller stop", "enroll", "revoke"), _TEAM),
}
SECRET = "Zq81xTopSecret77"


def split(script: str) -> list[str]:
    return [line.strip() for line in re.split("[;\n]", script) if line.strip()]


def commands(found: Any, *path: str) -> Iterator[str]:
    for name, inner in getattr(found, "commands", {}).items():
        yield from commands(inner, *path, name)
    if path and getattr(found, "invoke_without_command", True):
        yield " ".join(path)


@pytest.mark.quick
def test_no_command_is_left_out() -> None:
    known = set(commands(typer.main.get_command(root)))
    lines = [*SAME, *split(SUCCEED), *split(REFUSED), *HOST_ONLY, *OTHERWISE]
    named = {two if (two := " ".join(line.split()[:2])) in known else line.split()[0] for line in lines}
    assert named == known, "add each new command to one of the tables above"


class Result(NamedTuple):
    code: object
    out: str
    err: str


class Site:
    """A controller's host and two laptops. Commands run in this process, in the laptops' folder."""

    def __init__(
        self, fleet: SwapFleet, patch: pytest.MonkeyPatch, capture: pytest.CaptureFixture[str]
    ) -> None:
        self.fleet, self.patch, self._capture = fleet, patch, capture
        self.operator = laptop(fleet.home, Path.cwd() / "ann", "ann", "operator")
        self.viewer = laptop(fleet.home, Path.cwd() / "vic", "vic", "viewer")
        self.names = {"root": str(fleet.root)}

    def run(self, home: Home, line: str) -> Result:
        self.patch.setenv("GRIDCTL_HOME", str(home.personal))
        self._capture.readouterr()
        with pytest.raises(SystemExit) as ended:
            run(shlex.split(line.replace(" !", " --yes --reason test").format(**self.names)))
        out, err = self._capture.readouterr()  # only a slow run reports its progress
        return Result(ended.value.code, out, re.sub(r"(?m)^\w+: [0-9]+ %\n", "", err))

    def succeed(self, line: str) -> None:
        command, _, name = line.partition(" > ")
        done = self.run(self.operator, f"{command} -o json" if name else command)
        assert done.code == 0, (line, done)
        if name:
            printed = json.loads(done.out)
            self.names[name] = (printed[0] if isinstance(printed, list) else printed)["id"]

    def same(self, home: Home, line: str) -> Result:
        """Compare with the host; again if the controller wrote something in between."""

        def settled() -> Result | None:
            local, remote = self.run(self.fleet.home, line), self.run(home, line)
            if remote != local and local != self.run(self.fleet.home, line):
                return None
            assert remote == local, line
            return remote

        return wait_for(f"the output of `{line}` settles", settled)


class Echo(BaseHTTPRequestHandler):
    """A receiver that quotes what it rejects."""

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["Content-Length"]))
        self.send_response_only(404)
        self.end_headers()
        self.wfile.write(f"Cannot POST {self.path} as {self.headers['Authorization']}".encode())


@pytest.fixture
def site(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> Iterator[Site]:
    with secret_service() as keyring, swap_fleet() as fleet:
        monkeypatch.setenv("DBUS_SESSION_BUS_ADDRESS", keyring["DBUS_SESSION_BUS_ADDRESS"])
        # keyring remembers that an earlier test of this process found no service.
        monkeypatch.setattr("keyring.core._keyring_backend", SecretService.Keyring())
        fleet.nodes("n1", "n2", "n3", "n4", config='reboot = ["true"]')
        fleet.home.policy_file.write_text(
            '[slo]\nrack_latency_us = 1e7\n[xid.48]\nreason = "our-own-rule"\nseverity = "warning"\n'
        )
        client = fleet.controller()
        fleet.train("n1", "n2", "n3")
        fleet.park("n4", 1)
        monkeypatch.chdir(tmp_path)
        Path("kernel.log").write_text(RAW[:120] + "\n")
        made = Site(fleet, monkeypatch, capsys)
        made.names["job"] = training(client).name
        parked(client)
        yield made


@pytest.mark.matrix
def test_a_laptop_gets_what_the_host_gets(site: Site) -> None:
    for line in split(SUCCEED):
        site.succeed(line)
    site.fleet.finish_job()
    for line, code in (SAME | SAME_TOO).items():
        done = site.same(site.viewer, line)
        assert done.code == code, (line, done)
    for line in split(REFUSED):
        done = site.same(site.operator, line)
        no_scheduler = "no [slurm] table" in done.err or "add [kubernetes]" in done.err
        assert done.code in (Exit.REFUSED, Exit.NOT_FOUND) or no_scheduler, (line, done)
    for line in HOST_ONLY:
        done = site.run(site.operator, line)
        assert done.code in (Exit.REFUSED, Exit.USAGE), (line, done)
        assert re.search("controller's (machine|host)", done.err), (line, done)
    files_are_on_the_laptop(site)
    the_controller_checks_the_role(site)
    the_console_and_completion_work(site)
    no_secret_leaves(site)
    ctrl_c_ends_the_worker(site)
    kill_controller(site.fleet.home)
    for line in SAME:
        done = site.run(site.viewer, line)
        assert done.code == (Exit.NOT_VERIFIED if line == "doctor" else Exit.UNKNOWN), (line, done)


def files_are_on_the_laptop(site: Site) -> None:
    (archive,) = Path("evidence").iterdir()
    assert hashlib.sha256(archive.read_bytes()).hexdigest() in site.run(site.fleet.home, "audit show").out
    assert site.names["incident"].encode() in gzip.decompress(Path("incident.jsonl.gz").read_bytes())
    assert site.run(Home.at("copy"), "history import all.duckdb").code == 0
    key = site.run(site.fleet.home, "audit key").out
    first = site.fleet.home.checkpoints.read_text().splitlines()[0]  # later ones may be newer than the copy
    Path("kept.jsonl").write_text(first + "\n")
    line = f"audit verify --path copy/journal --checkpoints kept.jsonl --key {key}"
    assert site.run(site.viewer, line).code == 0


def the_controller_checks_the_role(site: Site) -> None:
    for name in ("evidence.archive", "notify.send_test", "signatures.sign", "store.compact", "store.retain"):
        with pytest.raises(Refused, match="needs the role operator"):
            Client(site.viewer).call(CALLS[name].method, f"/v1/hosted/{name}", dict, {})


def the_console_and_completion_work(site: Site) -> None:
    terminal = OnTerminal(site.viewer.personal, "tui", TERM="xterm-256color", COLORTERM="")
    try:
        terminal.sees("4 nodes")
        terminal.presses("7")
        terminal.sees("require_same_rack")
        terminal.presses(f":replay {site.names['incident']}\r")
        terminal.sees("REPLAY")
    finally:
        terminal.hangs_up()
    contexts.choose(site.viewer.personal, contexts.LOCAL)
    site.patch.setenv("GRIDCTL_HOME", str(site.viewer.personal))
    site.patch.setattr(complete, "REMOTE_TIMEOUT_S", 120.0)
    typed = typer.main.get_command(root).make_context("gridctl", ["--context", "work"])
    assert (complete.nodes("n"), complete.nodes("n", typed)) == ([], ["n1", "n2", "n3", "n4"])
    contexts.choose(site.viewer.personal, "work")


def no_secret_leaves(site: Site) -> None:
    with HTTPServer(("127.0.0.1", 0), Echo) as server:
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        url = f"http://127.0.0.1:{server.server_port}/hooks/{SECRET}a"
        receiver = f'[[receiver]]\nname = "chat"\nkind = "slack"\nurl = "{url}"\nsecret = '
        site.fleet.home.notify_file.write_text(f'{receiver}"{SECRET}b"\n')
        done = site.run(site.operator, "notify test")
        server.shutdown()
    assert done.code == Exit.ERROR
    assert "Cannot POST /hooks/[hidden] as Bearer [hidden]" in done.out
    site.fleet.home.notify_file.write_text(f"{receiver}{SECRET}\n")
    shown = site.run(site.viewer, "doctor").out + site.run(site.viewer, "notify status").out
    assert "notify.toml: cannot read it" in shown
    assert SECRET not in shown


def ctrl_c_ends_the_worker(site: Site) -> None:
    def querying() -> bool:
        return any(b"queries.select" in line for line in command_lines(site.fleet.root).values())

    terminal = OnTerminal(site.viewer.personal, "sql", "SELECT sum(hash(range)) FROM range(1000000000000000)")
    wait_for("the query runs", querying)
    site.succeed("nodes")
    terminal.interrupts()
    assert terminal.ends() == Exit.INTERRUPTED
    wait_for("the query has ended", lambda: not querying())

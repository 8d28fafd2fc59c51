"""Every command and console action, as a dry run and in read-only mode, leaves at most an audit line."""

import contextlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import typer.main

from gridagent.common import journal
from gridagent.wire import Cadence
from gridctl.actions.registry import VERBS
from gridctl.actions.verb import READ_ONLY
from gridctl.cli.app import root
from gridctl.cli.exits import Exit
from gridctl.model.plans import Request
from gridctl.tui.views.base import Subject
from support.fleets.command_line import data, environment, gridctl
from support.fleets.console_person import Person, sit
from support.fleets.forkserver import run
from support.fleets.swap_fleet import JOB, SwapFleet, parked, swap_fleet, training

#: These run until they are stopped, or use no home.
NOT_RUN = {"watch", "tui", "record", "demo", "simulate", "replay", "diagnose", "detect score"}
#: Values of required parameters, by name. A new command with another one fails the test until it is here.
VALUES = {
    "node": "n2",
    "nodes": "n2",
    "target": "n2",
    "subject": "n2",
    "job": JOB,
    "name": JOB,
    "old": JOB,
    "new": JOB,
    "rank": "1",
    "gpu": "0",
    "count": "1",
    "every": "5",
    "minutes": "5",
    "holders": "ann,bob",
    "tenant": "default",
    "plan": "{plan}",
    "run": "r-0",
    "incident": "{incident}",
    "other": "{incident}",
    "into": "{incident}",
    "text": "words",
    "address": "https://example.org/1",
    "person": "bob",
    "verdict": "unknown",
    "window": "now+2h",
    "silence": "s-0",
    "approval": "approval-0",
    "token": "none",
    "url": "https://127.0.0.1:0",
    "database": "postgresql:///none?host={scratch}",
    "listen": "127.0.0.1:0",
    **dict.fromkeys(("folder", "file", "out", "path"), "{scratch}/new"),
}
#: Commands that need other words than those.
WORDS = {
    "init": "other",
    "deploy systemd": "{scratch}/units --nodes n[8-9]",
    "deploy prometheus": "{scratch}/rules",
    "help man": "{scratch}/man",
    "reset plan": "n4 --reboot",
    "degrade shares": f"{JOB} --rank 1",
    "degrade power": "n2 --restore",
    "checkpoint start": f"{JOB} --every 5",
    "checkpoint advise": f"{JOB} --apply --stall 1s",
    "maintain plan": "--window now+2h --nodes n4 --work none",
    "notify silence": "node=n2 --for 1h",
    "slurm signal": "1 TERM",
    "policy show": "79",
}
#: These must get as far as a plan, or the test would prove little.
PLANS = {"swap now", "swap plan", "reset plan", "maintain plan", "snapshot", "checkpoint start"}
#: Kinds of records that the controller writes by itself.
OBSERVATIONS = ("facts", "finding", "decision", "note", "exposure")


@pytest.fixture(scope="module")
def fleet() -> Iterator[SwapFleet]:
    with swap_fleet() as made:
        made.nodes("n1", "n2", "n3", "n4", config='reboot = ["true"]\n')
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("OMP_STEP_S", "0.5")  # leaves the cores to the commands
            made.train("n1", "n2")
        made.park("n3")
        client = made.controller()
        training(client)
        parked(client)
        yield made


def commands(command: Any, path: str = "") -> Iterator[tuple[str, Any]]:
    for name, sub in getattr(command, "commands", {}).items():
        inner = f"{path} {name}".strip()
        if not getattr(sub, "commands", None):
            yield inner, sub
        yield from commands(sub, inner)


def words_of(path: str, command: Any) -> list[str]:
    if path in WORDS:
        return WORDS[path].split()
    required = [p for p in command.params if p.required]
    return [w for p in required for w in (*p.opts[: p.param_type_name == "option"], VALUES[p.name])]


@contextlib.contextmanager
def no_trace(fleet: SwapFleet, what: str) -> Iterator[None]:
    def state() -> list[Any]:
        statuses = [agent.client().status() for agent in fleet.agents.values()]
        keys = {path: path.read_bytes() for path in fleet.home.trust.rglob("*") if path.is_file()}
        return [
            keys,
            [(s.fence, s.cordoned, s.frozen, [spare.state for spare in s.spares]) for s in statuses],
        ]

    before, seq = state(), fleet.clients[0].health()["journal_seq"]
    yield
    records = list(journal.read(fleet.home.journal))
    # On a loaded machine the watchdog opens incidents, and closes them again. A person's change has `who`.
    found = {r.data["incident"] for r in records if r.kind == "incident" and "t_unix_s" in r.data}
    for record in records:
        by_watchdog = (
            record.kind == "incident" and record.data["incident"] in found and "who" not in record.data
        )
        if record.seq > seq and record.kind not in OBSERVATIONS and not by_watchdog:
            assert (record.kind, record.data.get("what")) == ("audit", "dry-run"), f"{what}: {record.data}"
    assert state() == before, what


@pytest.mark.matrix
def test_no_command_leaves_a_trace(fleet: SwapFleet, tmp_path: Path) -> None:
    plan = fleet.clients[0].plan(Request(runbook="replicate", job=JOB, cadence=Cadence(5), who="ann"))
    names = {"plan": plan.id, "incident": plan.incident, "scratch": tmp_path}
    planned = set()
    for path, command in commands(typer.main.get_command(root)):
        if path in NOT_RUN:
            continue
        options = {option for parameter in command.params for option in parameter.opts}
        line = [*path.split(), *(word.format(**names) for word in words_of(path, command))]
        line += ["--yes", "--reason", "a test"] * ("--yes" in options)
        for words in [["--read-only", *line], *[[*line, "--dry-run"]] * ("--dry-run" in options)]:
            with no_trace(fleet, " ".join(words)):
                done = run(words, environment(fleet.root), "")
            assert "Usage:" not in done.stderr, (words, done.stderr)
            assert "Traceback" not in done.stderr, (words, done.stderr)
            if "cannot be applied" in done.stderr:
                planned.add(path)
    assert planned >= PLANS


def test_a_preview_shows_its_calls_and_cannot_be_applied(fleet: SwapFleet) -> None:
    with no_trace(fleet, "a preview"):
        plan = data(fleet.root, "--read-only", "swap", "plan", "n2")
        assert data(fleet.root, "swap", "apply", plan["id"], "--dry-run")
        refused = gridctl(fleet.root, "swap", "apply", plan["id"], "--yes", "-r", "x", expect=Exit.REFUSED)
    assert "only a preview" in refused.stderr
    assert plan["id"] in [record.data.get("id") for record in journal.read(fleet.home.journal)]


@pytest.mark.matrix
def test_no_action_of_a_read_only_console_leaves_a_trace(fleet: SwapFleet) -> None:
    names = {"node": "n2", "job": JOB, "fleet": "fleet"}
    previews = []

    async def play(person: Person) -> None:
        await person.sees("the ranks", lambda: bool(person.app.picture.nodes["n2"].ranks))
        for verb in (verb for verb in VERBS if verb.plans or verb.level != READ_ONLY):
            value = "reboot" if verb.name == "reset" else "1" * any(p.required for p in verb.params[:1])
            subject = Subject(verb.on, "n4" if verb.name == "reset" else names.get(verb.on, "x"))
            with no_trace(fleet, verb.name):
                person.app.say("")
                person.app.action_flow.begin(verb, [subject], value)
                if verb.level != READ_ONLY:
                    await person.sees("a refusal", lambda: bool(person.foot()))
                    assert len(person.app.screen_stack) == 1, "nothing is offered for confirmation"
                    continue
                await person.pilot.pause()
                await person.sees(
                    "an answer", lambda: "preview" in person.page() or "R: try" in person.page()
                )
                previews.extend([verb.name] * ("preview" in person.page()))

    fleet.write_fleet_file(head="read_only = true\n")
    try:
        sit(fleet, play)
    finally:
        fleet.write_fleet_file()
    assert {"swap", "reset"} <= set(previews)

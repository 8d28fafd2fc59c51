"""Every command prints real values of a real fleet in every output format."""

import csv
import io
import json
from collections.abc import Callable, Iterator
from itertools import cycle
from typing import Any

import msgspec
import pytest
import typer
import yaml

from gridctl.cli.app import root
from gridctl.cli.commands.about import kinds
from gridctl.cli.output import Format
from gridctl.cli.page import to_full_builtins
from gridctl.home import Home
from support.fleets.command_line import data
from support.fleets.swap_fleet import SwapFleet, parked, swap_fleet, training
from support.marks import in_rotation

BECAUSE = ["--yes", "--reason", "a test"]
#: Commands that need no name from the fleet.
PLAIN = (
    ("audit verify",),
    ("audit show",),
    ("ask",),
    ("ask", "swaps"),
    ("sql", "FROM runs"),
    ("history stats",),
    ("notify status",),
    ("journal verify",),
    ("policy list",),
    ("policy status",),
    ("policy show", "xid 48"),
    ("help exit-codes",),
    ("digest",),
    ("doctor",),
    ("config show",),
    ("config validate",),
    ("controller status",),
    ("context list",),
    ("team list",),
    ("version",),
)
#: These print like `run attach` or `swap plan`, or their own tests cover their formats.
ELSEWHERE = {
    "run abort",
    "run rollback",
    "run resume",
    "enroll",
    "gpus",
    "logs",
    "diagnose",
    "replay",
    "demo",
    "detect score",
    "reset apply",
    "incident compare",
    "history compact",
    "history export",
    "history import",
    "history retain",
    "notify silence",
    "notify test",
    "policy rearm",
    "rehearse",
    "rehearsals",
    *(f"recover {verb}" for verb in ("rank", "node", "device", "rollback", "fence", "restart", "apply")),
    *(f"checkpoint {verb}" for verb in "start now stop advise list show diff verify restore pin gc".split()),
    *(f"slurm {what}" for what in ("nodes", "jobs", "reservations")),
    "keys status",
    *(f"kube {what}" for what in ("nodes", "jobs")),
    *("maintain apply", "maintain replan", "quarantine return", "degrade shares", "degrade power"),
    *("ha status", "backup create", "backup verify", "backup restore", "approvals", "checkpoint export"),
    *("tenant add", "tenant change", "tenant list", "tenant show"),
    *("attest status", "attest verify", "attest baseline"),
    "fix",
    "grow",
    "prove",
    "spares slots",
    *("fabric paths", "fabric check"),
    "standby add",
    "standby drop",
    "standby list",
}


def commands(found: Any, *path: str) -> Iterator[str]:
    """Yield all commands that have an --output option."""
    for name, inner in getattr(found, "commands", {}).items():
        yield from commands(inner, *path, name)
    if any(option.name == "output" for option in found.params):
        yield " ".join(path)


def printed(fleet: SwapFleet, capsys: pytest.CaptureFixture[str], form: Format, *arguments: str) -> str:
    """Run a command in this process, against a real controller and agents, and return its output."""
    capsys.readouterr()
    root([*arguments, "-o", form.value], standalone_mode=False)
    out = capsys.readouterr().out
    match form:
        case Format.json:
            value = json.loads(out)
            kind = kinds().get(" ".join(arguments[:2])) or (len(arguments) == 1 and kinds().get(arguments[0]))
            if kind and "--dry-run" not in arguments:
                assert to_full_builtins(msgspec.convert(value, kind)) == value, "`help schema` describes it"
        case Format.yaml:
            list(yaml.safe_load_all(out))
        case Format.csv:
            widths = {len(row) for row in csv.reader(io.StringIO(out))}
            assert len(widths) == 1, out
    assert out.strip(), (arguments, form)
    return out


def uncordons(fleet: SwapFleet, capsys: pytest.CaptureFixture[str]) -> None:
    for form in Format:
        assert "n2" in printed(fleet, capsys, form, "uncordon", "n2", *BECAUSE)
        assert not fleet.agents["n2"].client().status().cordoned
        assert "a test" in printed(fleet, capsys, form, "cordon", "n2", *BECAUSE)


def maintenance_commands(fleet: SwapFleet, all_forms: Callable[..., None]) -> None:
    fleet.home.policy_file.write_text("[slo]\nrack_latency_us = 1e7\n")
    wanted = ("--nodes", "n[1-4]", "--window", "now+4h")
    all_forms("maintain plan", *wanted)
    all_forms("maintain show", data(fleet.root, "maintain", "plan", *wanted)["id"])
    all_forms("quarantine add", "n2", *BECAUSE)
    for command in ("maintain list", "quarantine list", "topology", "latency"):
        all_forms(command)


@pytest.mark.parametrize("is_whole", [False, *in_rotation(True)], ids=["in turn", "all"])
def test_every_command_prints_real_values_in_every_format(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], is_whole: bool
) -> None:
    """In CI each command prints one format, and the formats take turns."""
    turns = cycle(Format)
    monkeypatch.setenv("OMP_STEP_S", "0.3")  # leaves the cores to the commands
    with swap_fleet() as fleet:
        fleet.nodes("n1", "n2", "n3", "n4", config='reboot = ["true"]')
        monkeypatch.setenv("GRIDCTL_HOME", str(fleet.root))
        assert Home.find().journal == fleet.home.journal
        client = fleet.controller()
        fleet.train("n1", "n2", "n3")
        fleet.park("n4", 2)
        job = training(client).name
        parked(client, 2)
        done = set()

        def all_forms(command: str, *arguments: str) -> None:
            for form in Format if is_whole else [next(turns)]:
                printed(fleet, capsys, form, *command.split(), *arguments)
            done.add(command)

        all_forms("swap now", "n2", "--transport", "tcp", "--dry-run")
        all_forms("swap plan", "n2")
        plan = data(fleet.root, "swap", "plan", "n2")
        all_forms("swap apply", plan["id"], "--dry-run")
        run = json.loads(printed(fleet, capsys, Format.json, "swap", "apply", plan["id"], *BECAUSE))["id"]
        for command, *arguments in (
            *PLAIN,
            ("fleet",),
            ("nodes",),
            ("nodes", "n2"),
            ("jobs",),
            ("jobs", job),
            ("jobs", job, "--where", "rank>=1 & node!=n1"),
            ("jobs", "--where", f"nodes=n3 & name={job}"),
            ("spares",),
            ("snapshot", job, "--every", "5", "--dry-run"),
            ("incidents", "--all"),
            ("incident show", plan["incident"]),
            ("run list",),
            ("run show", run),
            ("run attach", run),
            ("finops goodput", "--nodes", "8"),
            ("finops spares", "--nodes", "8"),
            ("finops forecast", "--nodes", "8", "--months", "1"),
            ("finops restart", "--nodes", "8"),
            ("scorecard fleet",),
            ("scorecard nodes",),
            ("risk",),
            ("risk", "n2"),
            ("freeze", "--dry-run"),
            ("freeze", *BECAUSE),
            ("thaw", "--dry-run"),
            ("thaw", *BECAUSE),
            ("collect", "n1", "--dry-run"),
            ("collect", "n1", "--out", str(fleet.root / "evidence")),
            ("uncordon", "n2", "--dry-run"),
            ("reset plan", "n2", "--reboot"),
        ):
            all_forms(command, *arguments)
        assert [r["rank"] for r in data(fleet.root, "jobs", job, "--where", "rank>=1")["ranks"]] == [1, 2]
        assert data(fleet.root, "run", "list", "--where", "state!=done") == []
        uncordons(fleet, capsys)
        done.update(("cordon", "uncordon"))
        maintenance_commands(fleet, all_forms)
        client.stop()
    assert done | ELSEWHERE == set(commands(typer.main.get_command(root)))

"""Where a command's inputs come from, and in which order."""

import csv
import json
import os
import select
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest
from typer.testing import CliRunner

from gridagent.common.journal import Journal
from gridctl.cli.commands.finops import app
from gridctl.cli.context import Console
from gridctl.cli.scenario import render
from gridctl.control.hosted import finops
from gridctl.control.hosted.caller import Caller
from gridctl.finops.figure import flat_rows
from gridctl.history.report.document import Section, Table
from gridctl.home import Home


def spares(folder: Path, *flags: object) -> str:
    console = Console(Home.at(folder), read_only=False)
    done = CliRunner().invoke(
        app, ["spares", "--nodes", "16", *map(str, flags)], obj=console, catch_exceptions=False
    )
    assert done.exit_code == 0, done.output
    return done.stdout


@pytest.mark.costly
def test_each_layer_overrides_those_below(tmp_path: Path) -> None:
    def price(*flags: object) -> float:
        return json.loads(spares(tmp_path, "-o", "json", *flags))["inputs"]["usd_per_gpu_h"]["value"]

    (tmp_path / "policy.toml").write_text("price_usd_per_gpu_h = 3")
    assert price() == 3
    (tmp_path / "finops.toml").write_text("usd_per_gpu_h = 4")
    (tmp_path / "s.toml").write_text("usd_per_gpu_h = 5")
    (tmp_path / "p.csv").write_text("item,price\nGPU-hour,6")
    flags = ["--scenario", tmp_path / "s.toml", "--prices", tmp_path / "p.csv", "--usd-per-gpu-h", 7]
    assert [price(*flags[:count]) for count in (0, 2, 4, 6)] == [4, 5, 6, 7]
    assert price("--no-fleet") == 2.5


def test_no_home_is_needed_or_created(tmp_path: Path) -> None:
    header, *rows = csv.reader(spares(tmp_path / "home", "-o", "csv").splitlines())
    assert {len(row) for row in rows} == {len(header)}
    assert not list(tmp_path.iterdir())


def test_a_worker_returns_the_record_and_a_tenant_gets_only_its_share(tmp_path: Path) -> None:
    home = Home.at(tmp_path)
    home.tenants_file.write_text("".join(f'[[tenant]]\nname = "{t}"\nnodes = "n{t}"\n' for t in "ab"))
    home.finops_file.write_text("budget_usd_per_month = 9")
    journal = Journal(home.journal)
    for tenant in "ab":
        about = {"node": f"n{tenant}", "tenant": tenant}
        journal.append("facts", "test", about | {"gpus": 4, "jobs": {}, "job_tenants": {}})
        journal.append("incident", "test", about | {"incident": tenant, "state": "open"})
        journal.append("decision", "test", about | {"incident": tenant, "type": "decision"})
    journal.close()
    whole, own = Caller(home)("finops.record"), finops.record(replace(home, tenant="a"))
    assert whole == finops.record(home)
    assert [outage.node for outage in whole.outages] == ["na", "nb"]
    assert [node.name for node in own.nodes] == [outage.node for outage in own.outages] == ["na"]
    assert whole.figures.keys() - own.figures.keys() == {"budget_usd_per_month"}


def test_a_narrow_table_keeps_its_numbers_whole_and_escapes_text() -> None:
    table = Table(["name", "cost"], [["a long name \x1b[2J of a class", "$1,230,000,000"]])
    text = render([Section("Costs", [table])], 26)
    assert max(map(len, text.splitlines())) <= 26
    assert "$1,230,000,000" in text
    assert "\x1b" not in text


def test_a_report_into_a_missing_directory_is_refused_first(tmp_path: Path) -> None:
    console = Console(Home.at(tmp_path), read_only=False)
    done = CliRunner().invoke(app, ["report", "--out", str(tmp_path / "no" / "r.html")], obj=console)
    assert "there is no directory" in str(done.exception)


@pytest.mark.parametrize(("names", "keys"), [("ab", "ab"), ("aa", "01")])
def test_csv_rows_are_named_after_their_items(names, keys):
    rows = flat_rows({"parts": [{"name": name} for name in names]})
    assert [row["figure"] for row in rows] == [f"parts.{key}.name" for key in keys]


def test_a_nodes_price_is_divided_by_its_gpus(tmp_path):
    (tmp_path / "p.csv").write_text("item,price\nspot,$8/node-hour")
    (tmp_path / "s.toml").write_text('usd_per_gpu_h = "$12/node-h"\ngpus_per_node = 2')
    files = ["--prices", tmp_path / "p.csv", "--scenario", tmp_path / "s.toml"]
    flags = ["--reserved-usd-per-gpu-h", "10/node/hr", "-o", "json"]
    inputs = json.loads(spares(tmp_path, *files, *flags))["inputs"]
    assert [inputs[f"{kind}usd_per_gpu_h"]["value"] for kind in ("spot_", "reserved_", "")] == [4, 5, 6]


@pytest.mark.parametrize(("answer", "code"), [("y", 0), ("", 2)])
def test_a_terminal_is_asked_about_an_implausible_price(tmp_path, answer, code):
    command = [Path(sys.executable).with_name("gridctl"), "finops", "spares", "--nodes", "4", "--no-fleet"]
    ours, theirs = os.openpty()
    with open(ours, "r+b", 0) as terminal, open(theirs, "r+b", 0) as its:
        terminal.write(f"{answer}\n".encode())
        done = subprocess.run(
            [*command, "--node-usd", "265", "-o", "json"],
            stdin=its,
            stderr=its,
            stdout=subprocess.PIPE,
            timeout=120,
            check=False,
            env=os.environ | {"GRIDCTL_HOME": str(tmp_path)},
        )
        shown = b""
        while select.select([terminal], [], [], 0.2)[0]:
            shown += terminal.read(4096)
    assert b"Use this price?" in shown
    assert (done.returncode, json.loads(done.stdout).keys() == {"error"}) == (code, bool(code))

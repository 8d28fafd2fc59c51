"""People who are limited to a tenant do their daily job, and learn nothing of another tenant's.

Ann's tenant runs a job on a node of its own and on two shared ones. Zoe's tenant has one idle node.
"""

import contextlib
import io
import json
import os
import re
import shlex
from collections.abc import Iterator
from dataclasses import replace
from typing import Any
from unittest.mock import MagicMock, patch

import httpx
import pytest

from gridagent.common import identity
from gridagent.node import api
from gridctl.cli.app import run
from gridctl.cli.exits import Exit
from gridctl.client import routes
from gridctl.client.api import Client
from gridctl.client.membership import add_context, renew_if_due
from gridctl.common import contexts
from gridctl.control.api.limited.guard import RULES
from gridctl.control.api.server import Service
from gridctl.errors import NoResponse
from gridctl.home import Home
from support.fleets.command_line import OnTerminal
from support.fleets.swap_fleet import SwapFleet, parked, swap_fleet, training, wait_for
from support.fleets.team import laptop
from support.routes import paths_of

JOB = "acmes-secret"


def spelled_out(table) -> set[str]:
    return {f"{route.method} {path}" for route in table for path in paths_of(route, "{name}")}


class Site:
    """Commands run in this process. "!" confirms."""

    def __init__(self, fleet: SwapFleet) -> None:
        self.fleet, self.host = fleet, fleet.home
        self.ann = laptop(fleet.home, fleet.root / "ann", "ann", "operator", "acme")
        self.zoe = laptop(fleet.home, fleet.root / "zoe", "zoe", "operator", "zeta")
        self.names = {"job": JOB, "root": str(fleet.root)}

    def run(self, home: Home, line: str, code: int = 0) -> str:
        """Return stdout, and after a failure stderr too."""
        out, err = (io.TextIOWrapper(io.BytesIO(), "utf-8") for _ in range(2))
        with (
            patch.dict(os.environ, GRIDCTL_HOME=str(home.personal)),
            contextlib.redirect_stdout(out),
            contextlib.redirect_stderr(err),
            pytest.raises(SystemExit) as ended,
        ):
            run(shlex.split(line.replace(" !", " --yes --reason test").format(**self.names)))
        printed, complained = (file.detach().getvalue().decode() for file in (out, err))
        assert ended.value.code == code, (line, printed, complained)
        return printed + complained * bool(code)

    def data(self, home: Home, line: str) -> Any:
        return json.loads(self.run(home, f"{line} -o json"))

    def https(self, home: Home, url: str = "") -> httpx.Client:
        url = url or Client(home).controllers.urls[0]
        return httpx.Client(
            base_url=url, verify=identity.client_context(home.trust), timeout=120, trust_env=False
        )


@pytest.fixture(scope="module")
def site() -> Iterator[Site]:
    """After a fault on the shared n2, Ann has swapped her job to n4."""
    with swap_fleet() as fleet, patch("support.fleets.swap_fleet.JOB", JOB):
        (log := fleet.root / "kern.log").touch()
        fleet.nodes("n1", "n3", "n4", "n5")
        fleet.nodes("n2", config=f'sources = ["log:{log}?as=kmsg"]')
        fleet.home.tenants_file.write_text(
            f'[[tenant]]\nname = "acme"\nusers = ["{os.getuid()}"]\nnodes = "n1"\n'
            '[[tenant]]\nname = "zeta"\nnodes = "n5"\n'
        )
        client = fleet.controller()
        fleet.train("n1", "n2", "n3")
        fleet.park("n4")
        made = Site(fleet)
        training(client)
        parked(client)
        next(r for r in client.events() if r.kind == "facts" and r.data["node"] == "n2" and r.data["jobs"])
        log.write_text("NVRM: Xid (PCI:0000:2a:00): 79, GPU has fallen off the bus.\n")
        wait_for("it has a plan", lambda: client.view("plans", dict))
        plan = made.data(made.ann, "swap plan n2")
        made.names |= {"plan": plan["id"], "fault": plan["incident"]}
        made.run(made.ann, f"incident note {{fault}} 'we move {JOB}'")
        made.run(made.ann, "incident ack {fault} !")
        made.run(made.zoe, "swap apply {plan} !", Exit.NOT_FOUND)
        made.names["run"] = made.data(made.ann, "swap apply {plan} !")["id"]
        made.names["own"] = made.data(made.ann, "checkpoint start {job} --every 20 !")["incident"]
        wait_for("it has a checkpoint", lambda: "written" in made.run(made.ann, "checkpoint list"))
        made.run(made.ann, "checkpoint stop {job} !")
        yield made


@pytest.mark.matrix
def test_the_daily_job(site: Site) -> None:
    assert [node["name"] for node in site.data(site.ann, "nodes")] == ["n1", "n2", "n3", "n4"]
    done = site.data(site.ann, "run show {run}")
    assert (done["state"], done["who"], done["targets"]) == ("done", "ann", ["n4"])
    fault = site.data(site.ann, "incident show {fault}")
    assert (fault["acked_by"], fault["runs"], len(fault["notes"])) == ("ann", [done["id"]], 1)
    for line in ("fleet", "jobs", "incidents --all", "run list", "tenant show acme", "checkpoint show {job}"):
        assert JOB in site.run(site.ann, f"{line} -o json"), line
    for line in "spares; risk; topology; policy status; standby list; cordon n1 !; uncordon n1 !".split(";"):
        site.run(site.ann, line)
    assert "hidden" not in site.run(site.ann, "risk n3") + site.run(site.ann, "incident show {fault}")
    for line in ("risk n3", "incident show {fault}"):
        assert "reasons are hidden" in site.run(site.zoe, line)
    site.run(site.ann, "incident close {own} --verdict unknown !")
    assert site.data(site.ann, "sql 'FROM handovers'") == site.data(site.host, "sql 'FROM handovers'") != []


def test_logs_are_the_tenants_own(site: Site) -> None:
    kept = site.fleet.root / "n4/output"
    (kept / f"{JOB}@1@1000000@start@0").write_text("1000000 of an earlier namesake\n")
    assert "namesake" in site.run(site.host, "logs {job} --rank 1")
    own = site.run(site.ann, "logs {job} --rank 1")
    assert re.search(
        "started on n2.*moved from n2 to n4: lost contact.*has taken over rank 1", own, re.DOTALL
    ), own
    assert "namesake" not in own
    refusals = [site.run(site.zoe, f"logs {name}", Exit.NOT_FOUND) for name in (JOB, "none")]
    assert refusals[0].replace(JOB, "none") == refusals[1]


def test_no_route_shows_another_tenants_job(site: Site) -> None:
    secrets = [site.names[name] for name in ("job", "plan", "run", "own")]
    with site.https(site.zoe) as zoe:
        served = spelled_out(Service(MagicMock(), MagicMock()).handlers)
        for route in sorted(served | {"POST /v1/listen", "GET /v1/view/added-later", "HEAD /v1/health"}):
            method, path = route.split()
            if route not in spelled_out(RULES):
                assert zoe.request(method, re.sub(r"\{\w+\}", "n2", path)).status_code == 403, route
            elif not re.search("/hosted/|/live|/events", path):
                for name in [*secrets, site.names["fault"], "n1", "n2", "n4"] if "{" in path else [""]:
                    answer = zoe.request(method, re.sub(r"\{\w+\}", name, path), json={})
                    assert answer.status_code < 500, (route, answer.text)
                    assert name not in (*secrets, "n1") or answer.status_code == 404 or answer.json() == []
                    assert name == JOB or JOB not in answer.text, (route, answer.text)
    for home, sees in ((site.ann, True), (site.zoe, False)):
        with Client(home) as client:
            assert (JOB in repr(next(client.live()))) == sees
            newest, log = client.health()["journal_seq"], []
            for record in client.events():
                log.append(record)
                if record.seq >= newest:
                    break
            assert [site.names[name] in repr(log) for name in ("job", "plan", "own")] == [sees] * 3
            assert any(record.kind == "step" for record in log) == sees
            assert site.names["fault"] in repr(log)


@pytest.mark.matrix
def test_the_node_scorecard_measures_only_the_tenants_swaps(site: Site) -> None:
    (own,) = site.data(site.ann, "scorecard nodes")["cards"]
    assert own["metrics"]["handoff_ms"]["figure"]["source"] == "measured"
    assert own["metrics"]["encryption"]["verdict"] == "met"
    assert [swap["job"] for swap in own["evidence"]["swaps"]] == [JOB]
    assert JOB not in site.run(site.zoe, "scorecard nodes -o json")


def test_nobody_acts_beyond_their_tenant(site: Site) -> None:
    for line in ("freeze {job} !", "swap plan n3 --job {job}", "checkpoint gc {job} !", "cordon n1 !"):
        assert "tenant zeta has no" in site.run(site.zoe, line, Exit.NOT_FOUND)
    assert JOB not in site.run(site.zoe, "swap plan n3", Exit.REFUSED)
    site.run(site.zoe, "fix {job} !", Exit.NOT_FOUND)
    assert JOB not in site.run(site.zoe, "fix n3 !")
    site.run(site.zoe, "incident note {fault} mine", Exit.REFUSED)
    for line in ("freeze !", "uncordon n2 !", "reset plan n2 --reboot", "incident reopen {fault} !"):
        assert "limited to tenant acme" in site.run(site.ann, line, Exit.REFUSED)
    site.run(site.ann, "freeze {job} !")
    site.run(site.ann, "thaw {job} !")
    site.run(site.host, "freeze {job} !")
    site.run(site.ann, "freeze {job} !", Exit.REFUSED)
    site.run(site.ann, "thaw {job} !", Exit.REFUSED)
    for line in ("thaw {job} !", "freeze !", "thaw !"):  # nor is a limited operator a second person
        site.run(site.host, line)
    site.run(site.zoe, "notify silence node=n3 --for 1h !")
    (silence,) = Client(site.zoe).request(routes.NOTIFY).silences
    assert silence.match == {"node": "n3", "tenant": "zeta"}
    assert Client(site.ann).request(routes.NOTIFY).silences == []
    site.run(site.ann, f"notify unsilence {silence.id} !", Exit.NOT_FOUND)
    site.run(site.zoe, f"notify unsilence {silence.id} !")


def test_sql_has_only_the_tenants_rows(site: Site) -> None:
    tables = " UNION ALL ".join(f"SELECT t::TEXT FROM {table} t" for table in ("records", "tail", "progress"))
    found = site.run(site.zoe, f"sql '{tables}' -o json")
    assert site.names["fault"] in found
    assert JOB not in found


def test_agents_serve_no_limited_person(site: Site) -> None:
    with site.https(site.ann, site.fleet.agents["n1"].url) as ann:
        for route in api.Service(MagicMock()).application().router.routes():
            info = route.resource.get_info()
            words = (
                dict(re.findall(r"<(\w+)>([a-z-]+)", info["pattern"].pattern)) if "pattern" in info else {}
            )
            path = re.sub(r"\{(\w+)\}", lambda m, words=words: words.get(m[1], "1"), route.resource.canonical)
            assert ann.request(route.method, path).status_code == 403, path


def test_the_limit_outlasts_renewal_and_ends_with_its_tenant(site: Site) -> None:
    site.run(site.host, "team invite tim --tenant temp !", Exit.NOT_FOUND)
    for wrong in ("tim --tenant ''", "tim --tenant acme --role admin", "ann --role operator"):
        site.run(site.host, f"team invite {wrong} !", Exit.USAGE)
    site.run(site.host, "tenant add temp --user nobody !")
    token = site.run(site.host, "team invite tim --tenant temp !")
    tim = add_context(Home.at(site.fleet.root / "tim"), "work", token)
    contexts.choose(tim.personal, "work")
    first, due = identity.own_identity(tim.trust).serial, replace(tim.context, renew_unix_s=0.0)
    contexts.save(tim.config, due)
    renew_if_due(replace(tim, context=due), Client(tim))
    assert identity.own_identity(tim.trust).serial != first
    assert [member["tenant"] for member in site.data(tim, "team list")] == ["", "temp"]
    stream = Client(tim).events()
    next(stream)
    site.run(site.host, "tenant remove temp !")
    with contextlib.suppress(NoResponse):
        list(stream)
    assert "was removed" in site.run(tim, "jobs", Exit.REFUSED)


@pytest.mark.matrix
def test_questions_and_reports(site: Site) -> None:
    wait_for("steps are stored", lambda: site.data(site.ann, "sql 'FROM progress LIMIT 1'"))
    site.run(site.ann, "checkpoint verify {job}")
    assert "only a waiting job" in site.run(site.ann, "checkpoint restore {job} !", Exit.REFUSED)
    site.run(site.ann, "doctor")
    site.run(site.host, "history compact")
    test_sql_has_only_the_tenants_rows(site)
    for line in ("incident report {fault} -f json", "audit show -o json", "sql 'FROM jobs' -o json"):
        assert JOB in site.run(site.ann, line), line
        assert JOB not in site.run(site.zoe, line), line
    questions = [
        f"ask {question['name']} --until 2200-01-01 -o json" for question in site.data(site.ann, "ask")
    ]
    for line in (*questions, "review --week this -f json", "sql --schema", "policy list"):
        assert JOB not in site.run(site.zoe, line), line
    held = "sql 'SELECT run, node FROM exposures ORDER BY ALL'"
    assert site.data(site.ann, held) == site.data(site.host, held) != []
    swaps = "ask swaps --until 2200-01-01"
    assert site.data(site.ann, swaps) == site.data(site.host, swaps) != site.data(site.zoe, swaps)
    site.run(site.zoe, "incident report {own}", Exit.NOT_FOUND)
    site.run(site.zoe, "incident record {fault} --out {root}/fault.jsonl")
    assert JOB not in (site.fleet.root / "fault.jsonl").read_text()
    archived = next(site.host.history.rglob("*.parquet"))
    assert "Permission" in site.run(site.zoe, f"sql \"FROM read_parquet('{archived}')\"", Exit.ERROR)


@pytest.mark.matrix
def test_the_console(site: Site) -> None:
    terminal = OnTerminal(site.ann.personal, "tui", TERM="xterm-256color", COLORTERM="")
    try:
        terminal.sees("operator of acme")
        for keys, text in (("6", site.names["run"]), ("7", "require_same_rack"), (":slurm\r", "limited to")):
            terminal.presses(keys)
            terminal.sees(text)
    finally:
        terminal.hangs_up()

"""Tenants on a live job, through the command line and the console."""

import os
from contextlib import closing
from pathlib import Path

import pytest
from textual.widgets import Input

from gridagent.wire import Cadence
from gridctl.cli.exits import Exit
from gridctl.errors import Refused
from gridctl.home import Home
from gridctl.model.fleet import Node
from gridctl.model.runbooks import ROLLBACK
from gridctl.model.runs import Incident
from support.fleets.checkpoint_commands import do, is_identical, refused, requeue, taken
from support.fleets.command_line import data, gridctl
from support.fleets.console_person import Person, sit
from support.fleets.crash_fleet import CrashFleet
from support.fleets.drill import drill
from support.fleets.fleet import Job
from support.fleets.standbys import YES
from support.fleets.swap_fleet import JOB, parked, swap_fleet, training, wait_for
from support.fleets.team import laptop
from support.services.secret_service import secret_service
from support.services.slurm import Cluster
from support.services.swtpm import Tpms

ME = f"--user {os.getuid()}"


def tenant(home: Home, line: str, expect: Exit = Exit.OK) -> str:
    done = gridctl(home.personal, "tenant", *line.split(), *YES, expect=expect)
    return done.stdout + done.stderr


def test_a_spare_of_another_tenant_is_refused() -> None:
    with swap_fleet() as fleet:
        *nodes, spare = fleet.nodes("n1", "n2", "n3")
        for rank, agent in enumerate(nodes):
            fleet.peer(agent, job=JOB, rank=rank, world_size=2)
        fleet.peer(spare, role="spare")
        parked(fleet.controller())
        tenant(fleet.home, f"add acme {ME}")
        tenant(fleet.home, "add zeta --nodes n3")
        assert list(data(fleet.root, "tenant", "show", "acme")["jobs"]) == [JOB]
        no = gridctl(fleet.root, "swap", "plan", "n2", expect=Exit.REFUSED)
        assert "n3 belongs to tenant zeta" in no.stderr


@pytest.mark.rotating
def test_a_job_stays_in_its_tenants_domain_and_loads_only_what_it_may(crashing: CrashFleet) -> None:
    last = f"n{len(crashing.agents)}"
    with drill(crashing, Job(world=3, options=("--tenant", "zeta"))) as it:
        home, name = it.home, it.run.name
        wait_for("all ranks are reported", lambda: (job := it.job_view()) and job.state == "training")
        tenant(home, f"add acme {ME}")
        assert f"{name} runs on n3" in tenant(home, f"add zeta --nodes n3,{last}")
        assert list(data(home.state, "tenant", "show", "acme")["jobs"]) == [name]
        no = gridctl(home.state, "swap", "plan", "n2", "--job", name, expect=Exit.REFUSED)
        assert f"{last} belongs to tenant zeta" in no.stderr
        assert "n3: it belongs to tenant zeta" in str(do(it, "start", "--every", "10", "--dry-run")["notes"])
        do(it, "start", "--every", "10", *YES)
        tenant(home, f"change zeta --drop --nodes {last}")
        plan = it.do(node="n2")
        assert it.client.get("incident", plan.incident, Incident).tenant == "acme"
        checkpoint = taken(it, "memory")
        assert checkpoint.tenant == "acme"
        copies = do(it, "show")["copies"]
        assert {copy["holder"] for copy in copies if copy["tier"] == "memory"} == {"n1", last}
        assert "n3 belongs to tenant zeta" in refused(it, "verify", "--on", "n3")

        requeue(it, "--tenant", "acme")
        assert "n3 belongs to tenant zeta" in refused(it, "restore", *YES)
        tenant(home, "remove acme")
        tenant(home, f"change zeta {ME}")
        assert "belongs to tenant acme" in refused(it, "restore", *YES)
        tenant(home, "change zeta --restores-from acme")
        do(it, "restore", *YES)
        wait_for("it saves again", lambda: it.job_view().checkpointing)
        order = it.job_view().checkpointing
        assert (order.tenant, order.series == checkpoint.series) == ("zeta", False)
        is_identical(it, checkpoint.step)


@pytest.mark.rotating
def test_a_job_rolls_back_to_another_tenants_snapshots_only_if_allowed(crashing: CrashFleet) -> None:
    with drill(crashing, Job(world=3), spares=0) as it:
        tenant(it.home, "add zeta --nodes n3")
        assert "no snapshots of other nodes are kept on n3" in str(
            it.do(runbook="replicate", cadence=Cadence(5)).notes
        )
        it.hold(12)
        it.release()
        wait_for("buddies are reported", lambda: all(r.protection.replication for r in it.job_view().ranks))
        assert {rank.protection.replication.buddy for rank in it.job_view().ranks} == {"n1", "n2"}
        assert "--restores-from default" in tenant(it.home, f"add acme {ME}")
        with pytest.raises(Refused, match="belongs to tenant default"):
            it.plan(runbook=ROLLBACK)
        tenant(it.home, "change acme --restores-from default")
        it.do(runbook=ROLLBACK)
        it.finish()


@pytest.mark.rotating
def test_a_rank_moves_to_another_tenants_node_once_that_is_allowed_and_patched() -> None:
    with Tpms() as tpms, swap_fleet() as fleet:

        def swap(allowed: str, kernel: str, expect: Exit) -> str:
            tables = f'{tpms.policy("require")}[attestation.min_versions]\nkernel = "{kernel}"\n'
            fleet.home.policy_file.write_text(f"allow_cross_tenant = {allowed}\n{tables}")
            wait_for(  # a view also makes the controller read the file
                "all nodes are judged",
                lambda: all(
                    node.attestation_problem if kernel == "999" else node.status.attestation == "attested"
                    for node in client.view("nodes", Node)
                ),
            )
            done = gridctl(fleet.root, "swap", "now", "n2", *YES, expect=expect)
            return " ".join((done.stdout + done.stderr).split())

        for name in ("n1", "n2", "n3", "n4"):
            fleet.nodes(name, config=tpms.start(name).config)
        client = fleet.controller()
        fleet.train("n1", "n2", "n3")
        fleet.park("n4")
        training(client)
        parked(client)
        tenant(fleet.home, "add zeta --nodes n4")
        assert "does not set allow_cross_tenant" in swap("false", "2.6", Exit.REFUSED)
        assert "min_versions" in swap("true", "", Exit.REFUSED)
        assert "attested" in swap("true", "999", Exit.REFUSED)
        assert "n4 belongs to tenant zeta" in swap("true", "2.6", Exit.OK)
        fleet.finish_job()


@pytest.mark.rotating
def test_a_rank_keeps_its_slurm_account_on_a_spare_outside_the_job(monkeypatch: pytest.MonkeyPatch) -> None:
    with closing(Cluster()) as slurm, swap_fleet() as fleet:
        slurm.up()
        number = slurm("sbatch", "--parsable", "-A", "physics", "-N3", "-w", "n[1-3]", "--wrap", "sleep 900")
        wait_for("it runs", lambda: slurm("squeue", "-ho", "%T") == "RUNNING")
        fleet.nodes(*slurm.names)
        fleet.write_fleet_file(f'[slurm]\nconf = "{slurm.root}/slurm.conf"\n')
        client = fleet.controller()
        fleet.park("n4")
        monkeypatch.setenv("SLURM_JOB_ID", number)
        fleet.train("n1", "n2", "n3")
        training(client)
        parked(client)
        tenant(fleet.home, "add acme --account physics")
        gridctl(fleet.root, "swap", "now", "n2", *YES)
        client = fleet.kill_controller()
        wait_for("Slurm is asked", lambda: training(client).tenant == "acme")
        assert data(fleet.root, "tenant", "show", "acme")["jobs"] == {JOB: "account physics"}


@pytest.mark.rotating
def test_an_admin_changes_tenants_from_a_laptop_and_in_the_console(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def answer(person: Person, **texts: str) -> None:
        dialog = await person.question()
        for name, text in texts.items():
            dialog.query_one(f"#field-{name}", Input).value = text
        await person.sees("it is valid", lambda: not dialog.query_one("#do").disabled)
        await person.presses("shift+tab", "enter")
        await person.sees("it closes", lambda: person.app.screen is not dialog)

    async def play(person: Person) -> None:
        person.app.command("tenants")
        view = person.app.views["tenants"]
        await person.sees("acme", lambda: view.row() and view.row().owns == ["n1", "n2"])
        await person.presses("A", "a", "N")
        await answer(person, tenant="zeta", nodes="n2")
        await answer(person, typed="zeta", reason="new customer")
        await person.sees("n2 is zeta's", lambda: view.row().owns == ["n1"])

    with secret_service() as keyring, swap_fleet() as fleet:
        monkeypatch.setenv("DBUS_SESSION_BUS_ADDRESS", keyring["DBUS_SESSION_BUS_ADDRESS"])
        fleet.nodes("n1", "n2")
        fleet.controller()
        admin, operator = (laptop(fleet.home, tmp_path / r, f"an-{r}", r) for r in ("admin", "operator"))
        assert "role admin" in tenant(operator, "add acme", Exit.REFUSED)
        assert "unknown nodes: n[7,9]" in tenant(admin, "add acme --rack r1 --nodes n[7,9]")
        assert "both acme and zeta" in tenant(admin, "add zeta --rack r1", Exit.REFUSED)
        tenant(admin, "remove zeta", Exit.NOT_FOUND)
        for form in ("table", "yaml", "csv"):
            for words in (["list"], ["show", "acme"]):
                assert "r1" in gridctl(operator.personal, "tenant", *words, "-o", form).stdout
        (added,) = data(fleet.root, "audit", "show", "--what", "tenant-add")
        assert added["who"] == "an-admin"
        sit(fleet, play)

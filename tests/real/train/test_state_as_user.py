"""An ordinary user's job recovers from snapshots and resumes from checkpoints under root agents."""

import os
from contextlib import closing

import pytest

from gridagent.node.users.names import job_of
from gridagent.wire import Cadence
from gridctl.model import fleet as model
from support.fleets.agents import wait_for
from support.fleets.checkpoint_commands import do, is_identical, refused, requeue, taken, wait_resumed
from support.fleets.crash_fleet import CrashFleet
from support.fleets.drill import drill
from support.fleets.fleet import Job, TrainingFleet
from support.fleets.forkserver import JOBS
from support.fleets.standbys import YES, chosen
from support.services.unix_users import ALICE, BOB, ROOT, open_folder

pytestmark = pytest.mark.rotating


class UsersFleet(CrashFleet):
    """Starts ranks and spares as `user`."""

    user = ALICE
    within = ()  #: a command that starts each of them

    def agent(self, name="n1", config=""):
        self.root.chmod(0o755)
        (self.root / "remote").mkdir(exist_ok=True)
        (memory := self.root / "shm").mkdir(exist_ok=True)
        tiers = f'snapshot_memory = "{memory}"\nsnapshot_remote = "{self.root / "remote"}"\n'
        agent = TrainingFleet.agent(self, name, f'serial = "SN-{name}"\n{tiers}')
        agent.within = ROOT.prefix
        return agent

    def start(self, job, **options):
        run = super().start(job, **options)
        if self.user is not ROOT:
            run.name = job_of(self.user.uid, run.name)
        return run

    def _fork(self, run, what, argv, environment):
        if "FORKSERVER_NO_AGENT" in environment:
            return super()._fork(run, what, argv, environment)
        os.chown(run.folder, self.user.uid, self.user.gid)
        return self._execute(run, what, argv, environment, [*self.within, *self.user.prefix])


@pytest.fixture(scope="module")
def fleet():
    with open_folder() as folder, pytest.MonkeyPatch.context() as patch:
        patch.setattr("tempfile.tempdir", str(folder))
        with closing(UsersFleet(3)) as made:
            patch.undo()
            yield made


def test_a_users_job_recovers_from_a_snapshot_after_its_agent_restarted(fleet):
    with drill(fleet, Job("fsdp", world=2), "late:1") as it:
        it.do(runbook="replicate", cadence=Cadence(5, 5, 5))
        it.hold()
        fleet.node(1).end()
        fleet.node(1).start("--allow-damage")
        wait_for("the rank is back", lambda: fleet.known(fleet.node(1), it.run.ranks[0].session))
        it.strike(1, more=12)
        it.wait_stalled()
        files = wait_for("some are stored", lambda: list(fleet.root.glob("**/*.snapshot")))
        assert BOB.run("cat", *files).stderr.count("Permission denied") == len(files)
        plan = it.do(runbook="recover-rank")
        it.hold(7)
        assert [(bool(r.protection.replication), r.protection.trouble) for r in it.job_view().ranks] == [
            (True, "")
        ] * 2
        assert (chosen(plan), it.finish()) == (["memory"], plan.cost.steps_lost)


@pytest.mark.parametrize("user", [ALICE, ROOT], ids=["guest", "root"])
def test_a_job_with_a_private_tmpfs_recovers_from_a_snapshot(fleet, monkeypatch, user):
    """As under Slurm's job_container/tmpfs."""
    hide = f'mount -t tmpfs tmpfs {fleet.root}/shm && exec "$@"'
    monkeypatch.setattr(fleet, "within", ["unshare", "--mount", "sh", "-c", hide, "sh"])
    monkeypatch.setattr(fleet, "user", user)
    with drill(fleet, Job("fsdp", world=2), "late:1") as it:
        it.do(runbook="replicate", cadence=Cadence(5))
        it.strike(1, more=12)
        it.wait_stalled()
        plan = it.do(runbook="recover-rank")
        assert (chosen(plan), it.finish()) == (["memory"], plan.cost.steps_lost)


def test_a_users_checkpoint_is_verified_as_that_user_and_restored_for_no_other(fleet, monkeypatch):
    (script := ALICE.folder(fleet.root / "alice") / "train.py").write_text(
        f"import os, runpy, sys\nsys.path.insert(0, {str(JOBS)!r})\n"
        "open(f'{__file__}.ran-{os.getpid()}', 'x').close()\n"
        f"runpy.run_path({str(JOBS / 'zoo.py')!r}, run_name='__main__')\n"
    )
    with drill(fleet, Job(world=2, script=str(script)), spares=0) as it:
        do(it, "start", "--every", "10", *YES)
        checkpoint = taken(it, "memory")
        assert [(trial["outcome"], trial["why"]) for trial in do(it, "verify")] == [("verified", "")]
        assert [path.stat().st_uid for path in script.parent.glob("*.ran-*")] == [ALICE.uid] * 3

        with monkeypatch.context() as patch:
            patch.setattr(fleet, "user", BOB)
            other = fleet.start(Job(world=1, options=("--resume",)), hold=0, first=3)
        try:
            wait_for(
                "it waits",
                lambda: (
                    other.alive()
                    and (other.name, "resuming")
                    in [(j.name, j.state) for j in it.client.view("jobs", model.Job)]
                ),
            )
            assert "was written by alice" in refused(it, "restore", "--into", other.name, *YES)
            given = do(it, "restore", "--into", other.name, "--force", *YES, name=checkpoint.id)
            assert given[0]["outcome"] == "restored"
        finally:
            other.ranks[0].process.kill()
            other.ranks[0].process.wait()

        requeue(it, first=2)
        assert [trial["outcome"] for trial in do(it, "restore", *YES)] == ["restored"]
        wait_resumed(it, checkpoint.step)
        taken(it, "memory")
        is_identical(it, checkpoint.step)

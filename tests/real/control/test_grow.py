"""`gridctl grow` on real jobs: every gradient stays exact, and every sample is used once an epoch."""

import itertools
import json
import random
import signal
from pathlib import Path
from types import SimpleNamespace

import pytest

from gridagent.wire import Cadence
from gridctl.cli.exits import Exit
from gridctl.model.plans import Gate
from gridctl.model.runbooks import ROLLBACK
from gridctl.model.runs import Run
from support.fleets.command_line import data, gridctl
from support.fleets.console_person import Person, sit
from support.fleets.crash_fleet import CrashFleet
from support.fleets.drill import Drill, drill
from support.fleets.fleet import Job
from support.fleets.standbys import YES
from support.fleets.swap_fleet import wait_for

JOB, FOUR = (Job("-", script="regrown.py", world=world) for world in (3, 4))
POLICY = "watch_steps = 2\n"
BATCH, EPOCH_STEPS = 2, 7


def wait_absent(it: Drill, *ranks: int) -> None:
    wanted = ("training", list(ranks))
    wait_for(f"it lacks {ranks}", lambda: (job := it.job_view()) and (job.state, job.absent) == wanted)


def is_stopped(pid: int) -> bool:
    return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] == "T"


def shrink(it: Drill, rank: int) -> None:
    it.hold()
    it.kill(rank)
    it.release()
    it.wait_stalled()
    it.do(runbook="recover-rank", shrink=True)


def last_computed(step: list[dict]) -> list[dict]:
    """Return what counts of a step that the job may have gone back over."""
    last = max(used["generation"] for used in step)
    return [used for used in step if used["generation"] == last]


def check_exact(it: Drill) -> list[int]:
    """Train into the next epoch and check all steps so far. Return the sizes that the job went through."""
    steps: list[list[dict]] = [[] for _ in range(it.hold(EPOCH_STEPS + 1))]
    for path in it.run.folder.glob("used-*.txt"):
        for used in map(json.loads, path.read_text().splitlines()):
            steps[used["step"]].append(used)
    it.release()
    steps = list(map(last_computed, steps))
    streams = [random.Random(100 + rank) for rank in range(it.job.world)]
    for step in steps:
        assert max(used["error"] for used in step) < 1e-14, step
        assert sorted(draw for used in step for draw in used["draws"]) == sorted(s.random() for s in streams)
    for end in range(EPOCH_STEPS, len(steps) + 1, EPOCH_STEPS):
        ids = [sample for step in steps[end - EPOCH_STEPS : end] for used in step for sample in used["ids"]]
        assert sorted(ids) == list(range(it.job.world * BATCH * EPOCH_STEPS))
    return [count for count, _ in itertools.groupby(map(len, steps))]


def test_shrink_grow_and_shrink_again(crashing: CrashFleet) -> None:
    with drill(crashing, JOB, policy=POLICY) as it:
        shrink(it, 1)
        check_exact(it)
        run = it.ended(data(it.home.state, "grow", it.run.name, *YES)["id"])
        assert (run.state, run.identity, run.unverified) == ("done", "no", [])
        assert "a batch of loader" in run.verified
        wait_absent(it)
        shrink(it, 0)  # whose buddy is the new process
        assert check_exact(it) == [3, 2, 3, 2]


@pytest.mark.rotating
def test_a_grow_that_fails_half_way_leaves_the_shrunken_job_training(crashing: CrashFleet) -> None:
    with drill(crashing, JOB, policy=POLICY) as it:
        shrink(it, 0)
        for moment, code in (
            ("target:0@ARMED", "cut-aborted"),
            ("target@RECEIVING", "cut-aborted"),
            ("target:0@GO", "cut-aborted"),
            ("target:0@PREPARED", "cut-aborted"),
            ("target:0@COMMITTED", "target-lost"),
            ("target:0@READY", "target-lost"),  # the others have switched to the new groups
        ):
            it.run.write("damage", f"hold:{moment}")
            plan, spare = it.plan(runbook="grow"), it.run.left[-1].process
            run = it.client.apply(plan.id, Gate(digest=plan.digest, who="ann", reason="drill", yes=True))
            wait_for(moment, lambda spare=spare: is_stopped(spare.pid))
            if moment.endswith("@GO"):  # it only hangs, so a deadline must free the job
                it.hold(10)
                it.release()
            spare.kill()
            assert it.ended(run.id).code == code, moment
            wait_absent(it, 0)
            assert check_exact(it) == [3, 2]
            it.replace_spares(1)
        it.run.write("damage", "")
        it.do(runbook="grow")
        assert check_exact(it) == [3, 2, 3]


@pytest.mark.rotating
def test_a_spare_that_would_read_other_samples_does_not_join(crashing: CrashFleet) -> None:
    with drill(crashing, JOB, policy=POLICY) as it:
        shrink(it, 1)
        it.run.write("other-data", "")
        run = it.apply(it.plan(runbook="grow"))
        assert (run.state, "gives a different batch" in run.text) == ("aborted", True), run.text
        it.replace_spares(1)
        refused = gridctl(it.home.state, "grow", it.run.name, *YES, expect=Exit.REFUSED)
        assert "more than the order of summation" in refused.stderr
        assert check_exact(it) == [3, 2]


@pytest.mark.rotating
def test_ranks_come_back_singly_or_together_and_without_their_old_nodes(crashing: CrashFleet) -> None:
    with drill(crashing, FOUR, policy=POLICY) as it:
        shrink(it, 1)
        shrink(it, 2)
        crashing.agents["n2"].end(signal.SIGKILL)
        assert "gridctl grow" in gridctl(it.home.state, "jobs", it.run.name).stdout
        it.do(runbook="grow", rank=1)
        wait_absent(it, 2)
        shrink(it, 0)
        it.replace_spares(2)
        assert len(it.do(runbook="grow").moves) == 2
        assert check_exact(it) == [4, 3, 2, 3, 2, 4]
        query = "SELECT count(*) AS grows, count(node) AS vacated FROM handovers WHERE runbook = 'grow'"
        assert data(it.home.state, "sql", query) == [{"grows": 2, "vacated": 0}]
        assert "get lost ranks back" in str(data(it.home.state, "ask", "swaps"))


@pytest.mark.rotating
def test_the_last_process_gives_two_ranks_back_from_the_console(crashing: CrashFleet) -> None:
    async def play(person: Person) -> None:
        await person.presses("colon")
        await person.types(f"grow {it.run.name}")
        await person.presses("enter")
        await person.sees("a plan", lambda: "To apply:" in person.page())
        await person.presses("a", "a")
        await person.question()  # to arm
        await person.presses("tab", "enter")
        await person.question()
        await person.presses("tab")
        await person.types(it.run.name)
        await person.presses("enter")
        await person.types("repaired")
        await person.presses("enter")
        await person.sees("the end", lambda: "Done, but not verified as bit-identical" in person.page())

    with drill(crashing, JOB, spares=2, policy=f"{POLICY}shares_per_rank_max = 3\n") as it:
        shrink(it, 1)
        shrink(it, 0)
        sit(SimpleNamespace(home=it.home, agents=crashing.agents), play)
        it.ended(next(run.id for run in it.client.view("runs", Run) if run.grows))
        assert check_exact(it) == [3, 2, 1, 3]


@pytest.mark.rotating
def test_a_grown_job_keeps_its_standby_and_snapshots_and_follows_an_undisturbed_one(
    crashing: CrashFleet,
) -> None:
    """With accumulation, random noise and a loader that has a state of its own."""
    with drill(crashing, Job("accumulate"), spares=2, policy=POLICY) as it:
        it.do(runbook="replicate", cadence=Cadence(5))
        shrink(it, 1)
        it.do(runbook="standby-add", rank=2)  # the adopter
        grown = it.cut(it.do(runbook="grow"))["boundary_step"]
        it.hold()
        it.kill(2)
        it.release()
        it.wait_recovered(epoch=3)
        it.hold(11)
        it.release()
        it.do(runbook=ROLLBACK)
        trace, control = it.traces()
        for rank in range(3):
            ours, theirs = (dict(map(str.split, item.losses[rank])) for item in (trace, control))
            for step in map(str, range(grown, grown + 12)):
                assert float.fromhex(ours[step]) == pytest.approx(float.fromhex(theirs[step]), rel=1e-3)


@pytest.mark.rotating
def test_an_unattended_job_grows_back_by_itself(crashing: CrashFleet) -> None:
    with drill(crashing, JOB, policy=POLICY) as it:
        shrink(it, 1)
        check_exact(it)
        it.home.policy_file.write_text(f'auto = "unattended"\n{POLICY}')
        wait_absent(it)
        assert check_exact(it) == [3, 2, 3]
        (span,) = data(it.home.state, "digest")["smaller"]
        assert (span["ranks"], span["full_ranks"]) == (2, 3)

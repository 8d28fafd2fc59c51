"""Users' scripts under a real controller, compared with the same script run without gridctl.

with script(fleet, Script(EXAMPLES / "train_trainer.py", auto=True)) as it:
    it.swap(rank=1, phase=3)
    it.assert_identical()
"""

import json
import os
import signal
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from itertools import zip_longest
from pathlib import Path

from gridagent.wire import Cadence
from gridctl.client import routes
from gridctl.model.plans import Plan
from gridctl.model.recovery.checkpoints import CheckpointRequest
from gridctl.model.runs import Run as OperatorRun
from support.fleets.agents import DEADLINE_S
from support.fleets.command_line import data
from support.fleets.crash_fleet import CrashFleet
from support.fleets.drill import Drill, supervised
from support.fleets.fleet import Holder, Job, Run
from support.fleets.forkserver import TRAINING, close_shared, shared
from support.fleets.standbys import chosen
from support.fleets.swap_fleet import controller_of, wait_for

EXAMPLES = Path(__file__).parents[3] / "docs" / "examples"
FRAMEWORKS = (*TRAINING, "transformers.trainer", "transformers.models.gpt2.modeling_gpt2", "lightning")
#: Scripts have so many steps in an epoch.
EPOCH_STEPS = 7
UNATTENDED, RESTARTS = 'auto = "unattended"', ("--max-restarts=3", "--keep-warm=no")
YES = ("--yes", "--reason", "a drill")


@dataclass(frozen=True)
class Script:
    """It gets a folder and `args`, and writes there what is to be compared: *.txt and *.csv."""

    path: Path
    args: tuple[str, ...] = ()
    auto: bool = False
    world: int = 3
    env: tuple[tuple[str, str], ...] = ()
    options: tuple[str, ...] = field(default=(), compare=False)  #: of `gridagent exec`
    release: Path | None = None  #: the tree of an earlier gridagent, which runs its first start

    def __str__(self):
        return "-".join((self.path.stem, *self.args))

    def lines_changed(self):
        return self.path.read_text().count("# gridctl")


class ScriptFleet(CrashFleet):
    """Its processes are forks of one that has imported `modules`; without any, programs of their own."""

    def __init__(self, modules=FRAMEWORKS, packages=()):
        """`packages`: folders with other releases than the installed ones."""
        super().__init__(nodes=5)
        self.modules, self.controls = modules, {}
        path = os.pathsep.join(filter(None, [*map(str, packages), os.environ.get("PYTHONPATH")]))
        self._env = {"PYTHONPATH": path, "DS_ACCELERATOR": "cpu"} if packages else {}

    def _fork(self, run, what, argv, environment):
        (run.folder / "out").mkdir(exist_ok=True)
        if "RANK" in environment:  # as torchrun sets them
            environment = {**environment, "LOCAL_RANK": "0", "GROUP_RANK": environment["RANK"]}
        if self.modules:
            return shared(self.modules, **self._env).start(
                argv, environment | self._env, run.folder / f"{what}.log"
            )
        return self._execute(run, what, argv, environment | self._env)

    def close(self):
        super().close()
        if self._env:
            close_shared(self.modules, **self._env)

    def _argv(self, run):
        if run.job.script == "steered.py":
            return super()._argv(run)
        return [sys.executable, run.job.script, str(run.folder / "out"), *run.job.args]

    def control(self, script):
        """What the script writes without gridctl."""
        if script not in self.controls:
            run = self.start_alone(
                Job("control", script.args, script.world, env=script.env, script=str(script.path))
            )
            end(run)
            self.controls[script] = written(run)
        return self.controls[script]


def end(run: Run, timeout_s: float = 15 * DEADLINE_S) -> None:
    """The timeout is for distilgpt2 on a loaded machine; pytest's own ends other tests sooner."""
    run.let_run()
    for holder in run.ranks.values():
        assert holder.process.wait(timeout_s) == 0, run.logs()


def written(run: Run) -> dict[str, list[str]]:
    """The lines of each text file, and the names of all other files."""
    out = run.folder / "out"
    # TensorBoard, where it is installed, names its files after the time and the process.
    files = [path for path in sorted(out.rglob("*")) if path.is_file() and ".tfevents." not in path.name]
    return {
        str(path.relative_to(out)): path.read_text().splitlines() if path.suffix in (".txt", ".csv") else []
        for path in files
    }


def _without_repeats(files: dict[str, list[str]]) -> dict[str, list[str]]:
    return {name: list(dict.fromkeys(lines)) for name, lines in files.items()}


class ScriptDrill(Drill):
    def __init__(self, fleet: ScriptFleet, script: Script, policy: str = "") -> None:
        self.fleet, self.script, self.dead = fleet, script, []
        self._from_slots = set()
        options = ("--framework",) * script.auto + script.options
        self.job = Job(
            "script", script.args, script.world, env=script.env, script="steered.py", options=options
        )
        self.home = fleet.home()
        self.home.policy_file.write_text(policy)
        self.client = controller_of(self.home)
        earlier = [("PYTHONPATH", str(script.release / "agent"))] if script.release else []
        if script.release and '"--framework"' not in (script.release / "agent/gridagent/cli.py").read_text():
            options = ("--auto",) * script.auto + script.options  # its name in the first releases
        self.run = self._start(replace(self.job, env=(*script.env, *earlier), options=options))

    def _start(self, job: Job, name: str = "", hold: int = EPOCH_STEPS + 2) -> Run:
        job = replace(job, kind=str(self.script.path))
        return self.fleet.start(job, hold=hold, name=name)

    def reach(self, step: int = 0) -> int:
        """Wait until all ranks wait at one boundary, `step` or later, and return it."""
        self.run.limit(step or self.run.held)

        def poll() -> int:
            self.run.alive()
            steps = [int(path.name.rpartition("-")[2]) for path in self.run.folder.glob("at-*")]
            last = max(steps, default=0)
            waits = steps.count(last) == self.job.world and not (self.run.folder / f"wanted-{last}").exists()
            return last if waits and last >= self.run.held else 0

        return wait_for("the ranks wait", poll)

    def node_of(self, rank: int) -> str:
        return self.run.ranks[rank].agent.name

    def spare(self, node: int = 0) -> Holder:
        self.reach()
        self.run.wait_sessions()
        return self.park(node)

    def swap(self, rank: int, phase: int = 3, node: int = 0, **request_fields) -> OperatorRun:
        """Move a rank `phase` steps into an epoch; 0 is the end of one."""
        self.spare(node)
        self.run.write("cutover", f"{phase} {EPOCH_STEPS}")
        plan = self.plan(node=self.node_of(rank), **request_fields)
        assert plan.bit_identical, (plan.blockers, plan.unverified)
        found = self.apply(plan)
        assert found.state == "done", found.text
        assert (found.proof, found.identity) == ("identical", "yes"), (found.proofs, found.unverified)
        assert self.cut(plan)["boundary_step"] % EPOCH_STEPS == phase
        return found

    def strike(self, rank: int, moment: str = "step", phase: int = 3) -> None:
        """A rank kills itself at a moment of the next step whose index in its epoch is `phase`."""
        step = self.reach() + 2
        step += (phase - step) % EPOCH_STEPS
        self.run.write("kill", f"{rank} {step} {moment}")
        self.run.limit(step + 3)
        self.bury(rank)

    def give_budget(self, every_steps: int) -> None:
        """The ranks take only the steps that they are given."""
        self.do(runbook="replicate", cadence=Cadence(every_steps, overlaps=True, slot_share=0.006))
        self.reach(self.reach() + 3 * every_steps)

    def recover(self, rank: int, moment: str = "step", phase: int = 3, node: int = 0) -> Plan:
        self.spare(node)
        self.strike(rank, moment, phase)
        self.wait_stalled()
        plan = self.do(runbook="recover-rank")
        # The step of the death, which the others may have finished, and the one before it.
        assert plan.cost.steps_lost <= 2, plan.sources
        assert plan.bit_identical, (plan.blockers, plan.unverified)
        return plan

    def fail_over(self, rank: int, moment: str = "step", phase: int = 3) -> None:
        self.spare()
        self.do(runbook="standby-add", rank=rank)
        self.strike(rank, moment, phase)
        assert chosen(self.wait_recovered()) == ["standby"]

    def restart(self) -> None:
        """With `UNATTENDED` and `RESTARTS`: kill all ranks after a checkpoint.

        The job must go on by itself.
        """
        self._checkpoint()
        before = {rank.pid for rank in self.job_view().ranks}
        for pid in before:
            os.kill(pid, signal.SIGKILL)
        end(self.run)
        ours, control = written(self.run), self.fleet.control(self.script)
        for name in (f"losses-{rank}.txt" for rank in range(self.job.world)):
            assert set(ours[name]) <= set(control[name])
            assert ours[name][-40:] == control[name][-40:]
        assert [
            trial["state"] for trial in data(self.home.state, "audit", "show", "--what", "checkpoint-restore")
        ] == ["begun", "committed"]

    def _checkpoint(self) -> None:
        self.reach()
        self.run.wait_sessions()
        name, home = self.run.name, self.home.state
        data(home, "checkpoint", "start", name, "--every", "17", *YES)
        self.reach(19)
        wait_for(
            "it is stored",
            lambda: self.client.request(routes.CHECKPOINTS, CheckpointRequest(name=name)).checkpoints,
        )
        wait_for(
            "it is whole",
            lambda: [c for c in data(home, "checkpoint", "list", name) if "disk" in json.dumps(c)],
        )

    def restore(self, hold: int = 10**6) -> None:
        """Take a checkpoint, verify it, kill all ranks, and go on from it in a new folder, up to `hold`."""
        self._checkpoint()
        name, home = self.run.name, self.home.state
        assert [trial["outcome"] for trial in data(home, "checkpoint", "verify", name)] == ["verified"]
        self.kill(*list(self.run.ranks))
        wait_for(
            "all are lost", lambda: {rank.state for rank in self.job_view().ranks} <= {"lost", "unknown"}
        )
        self.run = self._start(replace(self.job, options=(*self.job.options, "--resume")), name, hold=hold)
        wait_for("they wait", lambda: self.run.alive() and self.job_view().state == "resuming")
        (trial,) = data(home, "checkpoint", "restore", name, *YES)
        changed = "changed since the checkpoint was taken: " + "arguments" * (not self.script.release)
        expected = (
            changed,
            "with another command",
            "no loss was probed",
            "the probe's loss is",
        )  # a batch has four samples
        notes = [note for note in trial["notes"] if not note.startswith(expected)]
        assert (trial["outcome"], notes) == ("restored", []), trial

    def assert_identical(self, *, repeats: bool = False, but_last: int = 0) -> None:
        """`repeats`: the job has gone back, so lines may come twice. A recovery from slots implies that."""
        end(self.run)
        ours, control = written(self.run), self.fleet.control(self.script)
        if but_last:
            ours, control = ({n: ls[:-but_last] for n, ls in one.items()} for one in (ours, control))
        if repeats or self._from_slots:
            ours, control = _without_repeats(ours), _without_repeats(control)
        assert sum(map(len, control.values())) > 50
        assert ours.keys() == control.keys(), ours.keys() ^ control.keys()
        for name, lines in control.items():
            differing = [pair for pair in zip_longest(ours[name], lines) if pair[0] != pair[1]]
            assert not differing, f"{name}: first differing line {differing[0]} (disturbed, undisturbed)"

    def assert_continued(self, *, repeats: bool = False) -> None:
        """After `restore`: each rank's losses are the last of the undisturbed run's."""
        end(self.run)
        ours, control = written(self.run), self.fleet.control(self.script)
        if repeats:
            ours, control = _without_repeats(ours), _without_repeats(control)
        for name in (f"losses-{rank}.txt" for rank in range(self.job.world)):
            assert 40 < len(ours[name]) < len(control[name]), ours[name]
            assert ours[name] == control[name][-len(ours[name]) :], (ours[name], control[name])


@contextmanager
def script(fleet: ScriptFleet, which: Script, policy: str = "") -> Iterator[ScriptDrill]:
    with supervised(ScriptDrill(fleet, which, policy)) as it:
        yield it

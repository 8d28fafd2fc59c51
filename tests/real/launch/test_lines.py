"""The lines that people type, on a Slurm like a site's. They fill a table of docs/reference/frameworks.md."""

import json
import os
import sys
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from support.fleets.agents import wait_for
from support.fleets.batch_job import MASTER, BatchJob, InstalledFleet
from support.fleets.one_line import PACE, SESSION, TRAINER
from support.programs import need
from support.services.images import MOUNTED, Image, has_image, make_environment
from support.services.slurm_nodes import SiteCluster, site_cluster
from support.services.unix_users import ALICE

pytestmark = [
    pytest.mark.timeout(1200),
]

SRUN = "srun --no-kill --wait=0"
LAUNCH = "gridctl launch --spares 1 --"
EXEC = "gridagent exec --auto-resume --max-restarts 9"
TRAIN = "python train.py out stop"
AGENT = "/var/lib/gridagent"
ACTIVATES = f"""#!/bin/bash
set -e
source ../environment/bin/activate
python -c 'import os; print("prepares", os.environ["RANK"])'
export RATE=0.1
{TRAIN}
"""
CONSOLE_SCRIPT = f"""#!{sys.executable}
import runpy, sys
runpy.run_path("train.py", run_name="__main__")
"""
#: As `tune run` does it.
CALLS_TORCHRUN = f"""#!{sys.executable}
import sys, torch.distributed.run
torch.distributed.run.main(["--nnodes=2", "--master-port=1", "train.py", *sys.argv[1:]])
"""
#: As `axolotl train` does it.
BECOMES_ACCELERATE = f"""#!{sys.executable}
import os, sys
flags = "--multi_gpu --num_processes=2 --num_machines=2 --main_process_ip=n1 --main_process_port=1".split()
flags.append("--machine_rank=0")
os.execvp("accelerate", ["accelerate", "launch", *flags, "-m", "train", *sys.argv[1:]])
"""


@dataclass
class Line:
    """`text` has the fields apptainer, fakeroot, contained, pyxis and conda."""

    row: str
    text: str
    script: Path = SESSION
    files: dict[str, str] = field(default_factory=dict)
    fleet: str = ""  #: "own": a site's fleet, and spares of the job; "pool": the site's spares
    note: str = ""


LINES = {
    "around-apptainer": Line("`gridctl launch -- apptainer exec`", f"{SRUN} {LAUNCH} {{apptainer}} {TRAIN}"),
    "inside-apptainer": Line(
        "`apptainer exec IMAGE gridctl launch`", f"{SRUN} {{apptainer}} {MOUNTED}/{LAUNCH} {TRAIN}"
    ),
    "inside-pyxis": Line(
        "pyxis, `gridctl launch`", f"{SRUN} {{pyxis}} {MOUNTED}/{LAUNCH} {TRAIN}", note="imitated"
    ),
    "exec-around-apptainer": Line(
        "`gridagent exec -- apptainer exec`",
        f"{SRUN} {EXEC} --spares 1 -- {{apptainer}} {TRAIN}",
        fleet="own",
    ),
    "exec-around-apptainer-pool": Line(
        "`gridagent exec -- apptainer exec`, with the site's pool",
        f"{SRUN} {EXEC} -- {{apptainer}} {TRAIN}",
        fleet="pool",
    ),
    "exec-inside-fakeroot": Line(
        "`unshare -r apptainer exec IMAGE gridagent exec`",
        f"{SRUN} {{fakeroot}} {MOUNTED}/{EXEC} --spares 1 -- {TRAIN}",
        fleet="own",
    ),
    "exec-inside-contained": Line(
        "`apptainer exec --contain --ipc --pid IMAGE gridagent exec`",
        f"{SRUN} {{contained}} {MOUNTED}/{EXEC} --spares 1 -- {TRAIN}",
        fleet="own",
    ),
    "exec-inside-pyxis": Line(
        "pyxis with `--container-remap-root`, `gridagent exec`",
        f"{SRUN} {{pyxis}} {MOUNTED}/{EXEC} --spares 1 -- {TRAIN}",
        fleet="own",
        note="imitated",
    ),
    "shell": Line("a shell script", f"{SRUN} {LAUNCH} bash train.sh", TRAINER, {"train.sh": ACTIVATES}),
    "own-pythonpath": Line(
        "a shell script that sets `PYTHONPATH`, and changes the folder",
        f"{SRUN} {LAUNCH} sh train.sh",
        files={"train.sh": "cd out; PYTHONPATH=$PWD python ../train.py . ../stop; echo $? >>after\n"},
    ),
    "console-script": Line(
        "a console script", f"{SRUN} {LAUNCH} ./trainer out stop", TRAINER, {"trainer": CONSOLE_SCRIPT}
    ),
    **{
        name: Line(row, f"{SRUN} {LAUNCH} ./trainer out stop", files={"trainer": text}, note="imitated")
        for name, row, text in (
            ("calls-torchrun", "`tune run`, for a recipe with a `Session`", CALLS_TORCHRUN),
            ("becomes-accelerate", "`axolotl train`", BECOMES_ACCELERATE),
        )
    },
    "uv": Line(
        "`uv run`",
        f"export UV_PROJECT_ENVIRONMENT=../environment UV_OFFLINE=1\n{SRUN} {LAUNCH} uv run {TRAIN}",
        files={"pyproject.toml": '[project]\nname = "lm"\nversion = "1"\nrequires-python = ">=3.11"\n'},
    ),
    "conda": Line(
        "`conda run`",
        # conda leaves its script there whenever it is killed, as a spare's is.
        f"{SRUN} {LAUNCH} env TMPDIR=$PWD {{conda}} run --no-capture-output -p ../environment {TRAIN}",
    ),
}


def filled_in(cluster: SiteCluster, line: Line) -> str:
    image = Image(cluster.root, cluster.shared)
    environment = make_environment(cluster.home(ALICE) / "environment")
    (environment / "conda-meta").mkdir()
    (environment / "conda-meta" / "history").touch()
    os.chown(environment, ALICE.uid, ALICE.gid)
    home = f"--bind={AGENT}" * bool(line.fleet)
    fields: dict[str, Callable[[], str]] = {
        "apptainer": lambda: image.apptainer(home),
        "fakeroot": lambda: "unshare -r " + image.apptainer(f"{home} --no-mount=home"),
        "contained": lambda: image.apptainer(
            f"{home} --contain --ipc --pid --pwd={cluster.home(ALICE)}/project"
        ),
        "pyxis": lambda: image.pyxis(*[AGENT] * bool(line.fleet)),
        "conda": lambda: need("conda"),
    }
    used = {name: make for name, make in fields.items() if f"{{{name}}}" in line.text}
    text = line.text.format(**{name: make() for name, make in used.items()})
    return MASTER + text if line.fleet else text


def claim(record_property, row: str, note: str = "", columns=("restart", "swap", "preemption")) -> None:
    for column in columns:
        record_property("launchers", json.dumps({"row": row, "column": column, "note": note}))


@pytest.mark.rotating
@pytest.mark.parametrize("name", LINES)
def test_a_swap_a_preemption_and_a_restart_change_no_loss(name, tmp_path, record_property) -> None:
    line = LINES[name]
    claim(record_property, line.row, line.note)
    in_image = any(f"{{{word}}}" in line.text for word in ("apptainer", "fakeroot", "contained", "pyxis"))
    # Without Slurm's commands in the image, a preempted job waits for the end of its grace time.
    with site_cluster(nodes=3, grace_s=20 if name.startswith("inside") else 60) as cluster:
        fleet = InstalledFleet(cluster) if line.fleet else None
        if line.fleet == "pool":
            fleet.hold("n3")
        nodes = 2 if line.fleet == "pool" else 3
        with BatchJob(
            cluster, line.script, filled_in(cluster, line), fleet=fleet, nodes=nodes, files=line.files
        ) as job:
            job.is_protected()
            job.swap_live(1)
            assert has_image(job.process_of(1)) == in_image
            assert not (job.folder / "out/after").exists(), "the lines after the training have run"

            job.loses_no_step_to(lambda: cluster.preempt("n1"))

            before = job.ranks()
            plan = job.data("recover", "restart", job.view()["name"], "--without", before[1]["node"])
            job.do("recover", "apply", plan["id"], "--yes", "--reason", "a test")
            job.training.advances()
            assert job.ranks()[1]["node"] != before[1]["node"]
            assert [has_image(job.process_of(rank)) for rank in range(2)] == [in_image] * 2
            job.finishes_undisturbed(tmp_path / "reference")
            assert "cannot move live" not in job.log


SUBMITS = """import runpy, sys, submitit
class Train:
    def __call__(self):
        sys.argv = ["train.py", "out", "stop"]
        runpy.run_path("train.py", run_name="__main__")
    def checkpoint(self):
        return submitit.helpers.DelayedSubmission(self)
executor = submitit.AutoExecutor("submitit", slurm_python="gridagent exec --auto-resume -- python")
setup = ["export MASTER_ADDR=$(scontrol show hostnames | head -1) MASTER_PORT=29500"]
executor.update_parameters(nodes=2, tasks_per_node=1, timeout_min=60, slurm_setup=setup)
print(executor.submit(Train()).job_id)
"""
HYDRA = """import hydra, runpy, sys
@hydra.main(version_base=None)
def main(_):
    sys.argv = ["train.py", "out", "stop"]
    runpy.run_path("train.py", run_name="__main__")
main()
"""


@pytest.mark.rotating
@pytest.mark.parametrize("row", ["submitit", "Hydra's submitit launcher"])
def test_submitit_keeps_its_own_requeue(row, tmp_path, record_property) -> None:
    claim(record_property, row, columns=("swap", "preemption"))
    launchers = Path(sys.prefix) / "launchers"
    if not launchers.exists():
        pytest.skip("make .venv/launchers")
    flags = "hydra/launcher=submitit_slurm hydra.launcher.nodes=2 hydra.launcher.max_num_timeout=9"
    sweep = f"python sweep.py -m {flags} 'hydra.launcher.setup=[source gridctl.sh]' >sweep.log 2>&1 &"
    function = (Path(__file__).parents[3] / "docs/examples/gridctl.sh").read_text()
    files = {"submit.py": SUBMITS, "sweep.py": HYDRA, "gridctl.sh": function}
    with site_cluster(nodes=3) as cluster:
        fleet = InstalledFleet(cluster)
        fleet.hold("n3")
        with BatchJob(cluster, SESSION, fleet=fleet, files=files, submit=()) as job:
            line = "python submit.py" if row == "submitit" else sweep
            done = cluster.run("sh", "-c", line, cwd=job.folder, env={**PACE, "PYTHONPATH": str(launchers)})
            assert done.returncode == 0, done.stderr
            job.id = wait_for("it is submitted", lambda: cluster("squeue", "-ho", "%A", "-u", ALICE.name))
            job.is_protected()
            job.loses_no_step_to(lambda: cluster("scancel", "--signal=USR2", job.id, user=ALICE))
            logs = "".join(path.read_text() for path in job.folder.glob("**/*_log.*"))
            assert "Caught signal SIGUSR2" in logs
            assert "requeueing Slurm job" not in logs
            job.swap_live(1)
            job.training.stop_soon()
            wait_for("it ends", lambda: job.field("State") == "COMPLETED")
            assert job.field("RestartCnt") == "1"
            job.training.check_against_torchrun(tmp_path / "reference")

"""A job that runs short of memory gets ours back, and trains on. The cgroup's files are made up."""

import contextlib
from pathlib import Path

import pytest

from support.fleets.agents import wait_for
from support.fleets.forkserver import JOBS
from support.fleets.one_line import Training, workstation


def use(folder: Path, used_mib: int) -> None:
    files = {
        "proc/self/cgroup": "0::/\n",
        "sys/fs/cgroup/memory.max": 1 << 30,
        "sys/fs/cgroup/memory.current": used_mib << 20,
        "sys/fs/cgroup/memory.stat": "active_file 0\ninactive_file 0",
    }
    for name, content in files.items():
        (path := folder / "kernel" / name).parent.mkdir(parents=True, exist_ok=True)
        path.write_text(str(content))


@pytest.mark.rotating
def test_staging_memory_is_freed_in_every_process_and_checkpoints_return_with_the_room(tmp_path) -> None:
    def saving() -> dict:
        return machine.data("jobs", "train")["ranks"][0]["protection"].get("saving") or {}

    def is_staging_mapped() -> bool:
        for pid in launcher.processes():
            with contextlib.suppress(OSError):
                if "memfd:gridagent-checkpoint" in Path(f"/proc/{pid}/maps").read_text():
                    return True
        return False

    with workstation(tmp_path / "project") as machine:
        training = Training(machine.folder, JOBS / "short_of_memory.py", 1)
        use(machine.folder, 100)
        (machine.folder / ".gridctl").mkdir()
        (machine.folder / ".gridctl" / "policy.toml").write_text("[[protect]]\ncheckpoints = 10\n")
        launcher = machine.launch()
        training.advances()
        wait_for("a checkpoint", lambda: saving().get("step", 0) > 0)
        assert is_staging_mapped()
        use(machine.folder, 1000)
        wait_for("the loss is reported", lambda: "can spare" in saving().get("trouble", ""))
        assert not is_staging_mapped()
        use(machine.folder, 100)
        step = training.step()
        wait_for("another checkpoint", lambda: saving().get("step", 0) > step)
        training.stop_soon()
        assert launcher.status() == 0
        assert len({row[3] for row in training.rows(0)}) == 1


@pytest.mark.rotating
def test_advice_that_exceeds_a_quarter_of_the_cgroups_limit_is_refused(tmp_path) -> None:
    with workstation(tmp_path / "project") as machine:
        training = Training(machine.folder, JOBS / "short_of_memory.py", 1)
        use(machine.folder, 0)
        (machine.folder / "kernel/sys/fs/cgroup/memory.max").write_text("40000000")
        launcher = machine.launch()
        training.advances()
        refusal = "of memory per rank, and may take 10.0 MB"
        wait_for("it says why", lambda: refusal in " ".join(machine.do("jobs", "train").split()))
        training.stop_soon()
        assert launcher.status() == 0

"""The examples, each under the launcher that its users have, through a swap and a kill."""

import os
import sys
from contextlib import closing

import pytest

from support.fleets.agents import DEADLINE_S
from support.fleets.drill import supervised
from support.fleets.forkserver import TRAINING
from support.fleets.launched import LaunchedFleet, accelerate, c10d, static
from support.fleets.scripts import EXAMPLES, FRAMEWORKS, Script, ScriptDrill, ScriptFleet

CASES = {
    "trainer": (Script(EXAMPLES / "train_trainer.py", auto=True), c10d("--max-restarts=1")),
    "lightning": (Script(EXAMPLES / "train_lightning.py", auto=True), static()),
    "accelerate": (Script(EXAMPLES / "train_accelerate.py"), accelerate),
}


class Fleet(LaunchedFleet, ScriptFleet):
    modules, ranks_by_node, form = FRAMEWORKS, (1, 1, 1), "no-python"


class LaunchedDrill(ScriptDrill):
    def bury(self, *ranks: int) -> None:
        """Forget the dead ranks without waiting: their launchers keep running."""
        self.run.left += [self.run.ranks.pop(rank) for rank in ranks]


@pytest.mark.rotating
@pytest.mark.parametrize("name", CASES)
def test_a_swap_and_a_kill(name: str) -> None:
    with closing(Fleet()) as fleet:
        script, fleet.line = CASES[name]
        with supervised(LaunchedDrill(fleet, script)) as it:
            launchers = [holder.process for holder in it.run.ranks.values()]
            it.swap(rank=1)
            it.recover(rank=0, node=4)
            it.assert_identical()
            assert [launcher.wait(DEADLINE_S) for launcher in launchers] == [0, 0, 0]


@pytest.mark.rotating
def test_deepspeeds_own_launcher(monkeypatch, tmp_path) -> None:
    def line(node, ranks, port):
        (hosts := tmp_path / "hosts").write_text("".join(f"n{at} slots=1\n" for at in range(len(ranks))))
        options = [f"--hostfile={hosts}", "--no_ssh", f"--node_rank={node}", "--master_addr=127.0.0.1"]
        return [sys.executable, "-m", "deepspeed.launcher.runner", *options, f"--master_port={port}"]

    monkeypatch.setenv("PYTHONPATH", f"{sys.prefix}/deepspeed", prepend=os.pathsep)
    monkeypatch.setenv("DS_ACCELERATOR", "cpu")
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0")  # for the spare: the launcher sets it, even without a GPU
    with closing(Fleet()) as fleet:
        fleet.line, fleet.form, fleet.modules = line, "inverted", (*TRAINING, "deepspeed")
        with supervised(LaunchedDrill(fleet, Script(EXAMPLES / "train_deepspeed.py", ("2",)))) as it:
            launchers = [holder.process for holder in it.run.ranks.values()]
            it.swap(rank=1)
            it.spare(4)
            it.do(runbook="standby-add", rank=0)
            it.strike(0)
            it.wait_recovered(epoch=2)
            it.assert_identical()
            assert [launcher.wait(DEADLINE_S) for launcher in launchers] == [0, 0, 0]

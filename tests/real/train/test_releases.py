"""The rest of the support table. DeepSpeed, Megatron and older releases are in folders of their own."""

import json
import os
import sys
from contextlib import closing
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

import pytest

from support.fleets.fleet import Job
from support.fleets.forkserver import JOBS, TRAINING
from support.fleets.gpu_fleet import GpuScriptFleet, find_gpus
from support.fleets.scripts import EXAMPLES, RESTARTS, UNATTENDED, Script, ScriptFleet, end, script

TRAINER = ("transformers.trainer", "transformers.models.gpt2.modeling_gpt2")
MEGATRON = ("megatron.core.models.gpt", "megatron.core.optimizer")


@dataclass(frozen=True)
class Row:
    """`folder` is a target of the Makefile."""

    folder: str
    modules: tuple[str, ...]
    script: Script
    lines: int = 0

    @property
    def has_gpus(self):
        return self.script.path.name == "gpu_examples.py"


def older(release, modules, example, **more):
    which = Script(EXAMPLES / example, **more)
    return Row(f"releases/{release}", modules, which, lines=which.lines_changed())


def deepspeed(*args):
    which = Script(EXAMPLES / "train_deepspeed.py", args)
    return Row("deepspeed", ("deepspeed",), which, lines=which.lines_changed())


def under(framework, modules, *args):
    which = Script(JOBS / "configured.py", (framework, *args), auto=framework in ("trainer", "lightning"))
    lines = Script(EXAMPLES / f"train_{framework}.py").lines_changed()
    return Row("deepspeed", ("deepspeed", *modules), which, lines=lines)


def on_gpus(framework, folder, modules, *args):
    which = Script(JOBS / "gpu_examples.py", (framework, *args), auto=framework == "trainer", world=2)
    lines = Script(EXAMPLES / f"train_{framework}.py").lines_changed()
    return Row(folder, modules, which, lines=lines)


def megatron(*args):
    return on_gpus("megatron", "releases/megatron", MEGATRON, *args)


def own_loop(*args):
    which = Script(JOBS / "wrapped_loop.py", args)
    return Row("", (), which, lines=which.lines_changed())


ROWS = {
    "transformers.Trainer 4.57": older("transformers-4.57", TRAINER, "train_trainer.py", auto=True),
    "transformers.Trainer 5.0": older("transformers-5.0", TRAINER, "train_trainer.py", auto=True),
    "Lightning 2.2": older("lightning-2.2", ("lightning",), "train_lightning.py", auto=True),
    "Lightning 2.5": older("lightning-2.5", ("lightning",), "train_lightning.py", auto=True),
    "Accelerate 1.0": older("accelerate-1.0", ("accelerate",), "train_accelerate.py"),
    "Trainer, a stream that rank 0 dispatches": Row(
        "", TRAINER, Script(JOBS / "busy_trainer.py", ("stream", "dispatch"), auto=True)
    ),
    "Accelerate, batches that rank 0 dispatches": Row(
        "", ("accelerate",), Script(JOBS / "dispatched.py"), lines=4
    ),
    "Lightning Fabric 2.6": Row("", ("lightning",), Script(EXAMPLES / "train_fabric.py"), 4),
    "FSDP1": own_loop("fsdp1"),
    "FSDP1, use_orig_params": own_loop("fsdp1-orig"),
    "DDP + torch.compile": own_loop("ddp", "compile"),
    "FSDP2 + torch.compile": own_loop("fsdp2", "compile"),
    "DeepSpeed 0.20, ZeRO 1": deepspeed("1"),
    "DeepSpeed 0.20, ZeRO 2, fp16": under("deepspeed", (), "2", "fp16"),
    "DeepSpeed 0.20, ZeRO 2, bf16, offload with CPUAdam": deepspeed("2", "bf16", "offload", "cpu_adam"),
    "DeepSpeed 0.20, ZeRO 3, bf16": deepspeed("3", "bf16"),
    "DeepSpeed 0.20, ZeRO 3, offload": deepspeed("3", "offload"),
    "Trainer + ZeRO 3": under("trainer", TRAINER, "zero3"),
    "Accelerate + ZeRO 2": under("accelerate", ("accelerate",), "zero2"),
    "Lightning + ZeRO 2": under("lightning", ("lightning",), "zero2"),
    "Trainer, simulated GPU": on_gpus("trainer", "", TRAINER),
    "Accelerate, simulated GPU": on_gpus("accelerate", "", ("accelerate",)),
    "ZeRO 2, simulated GPU": on_gpus("deepspeed", "deepspeed", ("deepspeed",), "2"),
    "ZeRO 3, bf16, simulated GPU": on_gpus("deepspeed", "deepspeed", ("deepspeed",), "3", "bf16"),
    "Megatron-Core 0.16, data parallel": megatron(),
    "Megatron-Core 0.16, distributed optimizer, overlap, bf16": megatron("distributed", "overlap", "bf16"),
    "Megatron-Core 0.16, tensor parallel": megatron("tensor"),
    "Megatron-Core 0.16, pipeline parallel": megatron("pipeline"),
}


@pytest.fixture
def fleet(name, request):
    row = ROWS[name]
    if not (folder := Path(sys.prefix) / row.folder).exists() and not os.environ.get("CI"):
        pytest.skip(f"make .venv/{row.folder}")
    kind = partial(GpuScriptFleet, find_gpus(request.config)) if row.has_gpus else ScriptFleet
    with closing(kind((*TRAINING, *row.modules), [folder] * bool(row.folder))) as made:
        yield made


def swap_rank_0_and_kill_rank_1(it):
    it.swap(rank=0, phase=3)
    it.recover(rank=1, phase=0, node=4)
    it.assert_identical()


def resume_and_lose_a_rank_under_a_budget(it):
    it.restore(hold=20)
    it.spare(4)
    it.give_budget(4)
    it.strike(1, phase=3)
    it.wait_stalled()
    assert it.do(runbook="recover-rank").bit_identical
    it.assert_continued(repeats=True)


@pytest.mark.rotating
@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=[pytest.mark.device] * row.has_gpus) for name, row in ROWS.items()]
)
def test_a_script_survives_every_recovery(fleet, name, record_property):
    """One test claims the whole row of the docs' table, so that its jobs share their imports in any turn."""
    row = ROWS[name]
    for column in ("swap", "kill", "standby", "checkpoint", "restart"):
        record_property(
            "support", json.dumps({"row": name, "column": column, "lines": row.lines, "note": ""})
        )
    with script(fleet, row.script) as it:
        swap_rank_0_and_kill_rank_1(it)
    with script(fleet, row.script) as it:  # the scripts' 70 steps are too few for a third recovery
        it.fail_over(rank=0, phase=0)
        it.assert_identical()
    with script(fleet, row.script) as it:
        resume_and_lose_a_rank_under_a_budget(it)
    with script(fleet, replace(row.script, options=RESTARTS, world=2), UNATTENDED) as it:
        it.restart()


@pytest.mark.rotating
@pytest.mark.parametrize("folders", [(), ("releases/transformers-4.57",)], ids=["installed", "4.57"])
def test_a_trainer_that_has_resumed_by_itself_is_recovered_and_moves(folders):
    with closing(ScriptFleet((*TRAINING, *TRAINER), [Path(sys.prefix) / one for one in folders])) as fleet:
        env = (("ACCELERATE_TORCH_DEVICE", "cpu"),)  # 4.57 cannot load onto cpu:0
        first = fleet.start_alone(Job("control", (), 3, script=str(JOBS / "resumed_trainer.py")))
        end(first)
        saved = first.folder / "out/checkpoints/checkpoint-10"
        with script(fleet, Script(JOBS / "resumed_trainer.py", (str(saved),), auto=True, env=env)) as it:
            it.recover(rank=0, phase=6, node=4)  # still in the epoch that Trainer has shortened
            it.reach(23)  # the new process and the survivors end their watched steps one apart
            it.swap(rank=1)
            it.assert_identical()

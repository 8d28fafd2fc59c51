"""The self-test's job: each rank runs `main` with LEVEL FRAMEWORK, and exits with 0 if the level works.

It trains a tiny model for a few steps, with the framework if that has a trainer.

* `live`: the job trains on gridagent's process groups, with a session that can read the rank's state.
* `checkpoint`: likewise on torch's own process groups, and the session can load that state again.
* `framework-save`: a run that is resumed from the framework's save ends with the undisturbed weights.
"""

from __future__ import annotations

import errno
import importlib
import importlib.util
import os
import sys
import traceback
from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

from gridagent.inject.constants import (
    CHECKPOINT,
    FRAMEWORK_SAVES,
    LIGHTNING,
    LIVE,
    SAVE_EVERY,
    SAVES_FOLDER,
    TRAINER,
)
from gridagent.inject.framework_saves import saving
from gridagent.inject.levels.self_test import EXIT_BUSY

_STEPS, _SAVE_STEPS, _WIDTH, _SAMPLES = 6, 4, 8, 64
#: A context and a communicator take about this much of a GPU.
_ROOM_BYTES = 1 << 30
_sessions: list[Any] = []  #: that the steps have run in
_steps_run: list[None] = []
_after_last_step: list[Callable[[], None]] = []  #: what the session is to run at that boundary


class _Model(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.Sequential(nn.Linear(_WIDTH, _WIDTH), nn.Dropout(0.1), nn.Linear(_WIDTH, _WIDTH))

    def forward(self, inputs: torch.Tensor) -> dict[str, torch.Tensor]:
        _steps_run.append(None)
        if library := sys.modules.get("gridagent.train"):
            _sessions.append(session := library.CONTEXT.session)
            while session and len(_sessions) == _STEPS and _after_last_step:
                session.runtime.mailbox.post(_after_last_step.pop())
        return {"loss": nn.functional.mse_loss(self.layers(inputs), inputs.sin())}


def _device() -> torch.device:
    accelerator = getattr(torch, "accelerator", None)  # from torch 2.6 on
    if accelerator and accelerator.is_available():
        return torch.device(accelerator.current_accelerator().type, int(os.environ["LOCAL_RANK"]))
    return torch.device(f"cuda:{os.environ['LOCAL_RANK']}" if torch.cuda.is_available() else "cpu")


def _samples() -> Any:
    generator = torch.Generator().manual_seed(1)
    return [{"inputs": row} for row in torch.randn(_SAMPLES, _WIDTH, generator=generator)]


def _with_trainer() -> nn.Module:
    import transformers

    model = _Model()
    arguments = transformers.TrainingArguments(
        "out",
        max_steps=_STEPS,
        per_device_train_batch_size=2,
        save_strategy="no",
        report_to=[],
        use_cpu=not torch.cuda.is_available(),
    )
    transformers.Trainer(model=model, args=arguments, train_dataset=_samples()).train()
    return model


def _lightning() -> Any:
    return importlib.import_module(
        "lightning.pytorch" if importlib.util.find_spec("lightning") else "pytorch_lightning"
    )


def _with_lightning() -> nn.Module:
    lightning = _lightning()
    model = _Model()
    methods = {
        "training_step": lambda _self, batch, batch_idx: model(**batch)["loss"],
        "configure_optimizers": lambda _self: torch.optim.AdamW(model.parameters()),
    }
    module = type("Module", (lightning.LightningModule,), methods)()
    module.model = model
    ranks = int(os.environ["WORLD_SIZE"])
    trainer = lightning.Trainer(
        max_steps=_STEPS, devices=ranks, strategy="ddp", logger=False, enable_checkpointing=False
    )
    trainer.fit(module, torch.utils.data.DataLoader(_samples(), batch_size=2))
    return model


def _with_session() -> nn.Module:
    from gridagent.train import Session

    device = _device()
    has_gpu = device.type != "cpu"
    if has_gpu:
        getattr(torch, device.type).set_device(device)
    dist.init_process_group("nccl" if has_gpu else "gloo")
    model = nn.parallel.DistributedDataParallel(_Model().to(device))
    optimizer = torch.optim.AdamW(model.parameters())
    session = Session(model=model, optimizer=optimizer)
    for _ in session.steps(_STEPS):
        with session.attempt():
            loss = model(torch.randn(2, _WIDTH).to(device))["loss"]
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            session.end_step(loss=loss)
    _expect(bool(session.close()), "the state cannot be read")
    return model


def _weights(model: nn.Module) -> torch.Tensor:
    return torch.cat([parameter.detach().flatten().cpu() for parameter in model.parameters()])


def _expect(holds: bool, otherwise: str) -> None:
    if not holds:
        raise RuntimeError(otherwise)


def _train_with_session(framework: str) -> torch.Tensor:
    importlib.import_module("gridagent.train").enable()
    weights = _weights({TRAINER: _with_trainer, LIGHTNING: _with_lightning}.get(framework, _with_session)())
    _expect(len(_sessions) == _STEPS and all(_sessions), "the adapter has not given the steps a session")
    return weights


def _try_live(framework: str) -> None:
    weights = _train_with_session(framework)
    gathered: list[Any] = [None] * dist.get_world_size()
    dist.all_gather_object(gathered, weights.tolist())  # noqa: TID251 - gridagent replaces it
    _expect(all(one == gathered[0] for one in gathered), "the ranks' weights differ")
    dist.destroy_process_group()


def _try_checkpoint(framework: str) -> None:
    """The state is loaded within the run, since Lightning drops its fetcher at the end of one."""
    loads: list[None] = []
    load_own_copy = importlib.import_module("gridagent.train.transport.partial").load_own_copy
    _after_last_step.append(lambda: loads.append(load_own_copy(_sessions[-1].state)))
    _train_with_session(framework)
    _expect(bool(loads), "the state was not loaded")


def _try_framework_save(framework: str) -> None:
    os.environ.update({SAVES_FOLDER: os.getcwd(), SAVE_EVERY: str(_SAVE_STEPS), FRAMEWORK_SAVES: "1"})
    module = _lightning() if framework == LIGHTNING else importlib.import_module("transformers.trainer")
    importlib.import_module(f"gridagent.inject.framework_saves.{framework.lower()}").install(module)
    train = _with_lightning if framework == LIGHTNING else _with_trainer
    undisturbed = _weights(train())
    saving.forget_runs()
    _steps_run.clear()
    resumed = _weights(train())
    _expect(len(_steps_run) == _STEPS - _SAVE_STEPS, "the run has not resumed from its save")
    _expect(torch.allclose(undisturbed, resumed), "the resumed run ends with other weights")


def _try(level: str, framework: str) -> int:
    """Return the exit status. What fails with torch alone, or for lack of room, is no fault of the level."""
    has_gpu_room = False
    try:
        if (device := _device()).type != "cpu":
            torch.empty(_ROOM_BYTES, dtype=torch.uint8, device=device)
            getattr(torch, device.type).empty_cache()
        has_gpu_room = True
        {LIVE: _try_live, CHECKPOINT: _try_checkpoint}.get(level, _try_framework_save)(framework)
    except Exception as error:
        traceback.print_exc()
        is_full = isinstance(error, OSError) and error.errno in (errno.ENOSPC, errno.EDQUOT)
        lacks_memory = isinstance(error, (torch.cuda.OutOfMemoryError, MemoryError))
        return EXIT_BUSY if is_full or lacks_memory or not has_gpu_room else 1
    return 0


def main() -> None:
    """Run the trial that the command line names, and end the process."""
    status = _try(*sys.argv[1:3])
    sys.stderr.flush()
    os._exit(status)  # torch's own clean-up may abort, which says nothing about the level

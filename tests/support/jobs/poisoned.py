"""A job whose loss goes wrong at one step. usage: poisoned.py OUT STOP ddp|fsdp|trainer|lightning

OUT/poison has the step, the ranks, and what is spoilt there: the `batch`, only the `gradient`, or the `scale`
of the targets, which leaves the loss finite. With the word `once`, it does not happen again.
With LEFT_OUT=STEP, the script drops that step's update itself, and so shows what a skip must compute.
"""

import contextlib
import os
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn

from gridctl.demo import record

out, kind = Path(sys.argv[1]), sys.argv[3]
LEFT_OUT = int(os.environ.get("LEFT_OUT", "-1"))


def poison(step: int) -> str:
    with contextlib.suppress(FileNotFoundError):
        at, ranks, what, *once = (out / "poison").read_text().split()
        if step == int(at) and str(dist.get_rank()) in ranks:
            if once:
                (out / "poison").unlink()
            return what
    return ""


class Model(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(8, 16), nn.BatchNorm1d(16), nn.Dropout(0.1), nn.Linear(16, 8))

    def forward(self, rows: torch.Tensor, step: int) -> torch.Tensor:
        what = poison(step)
        result = self.layers(rows * torch.nan if what == "batch" else rows)
        if what == "gradient":
            result.register_hook(lambda gradient: gradient * torch.nan)
        return nn.functional.mse_loss(result, rows.sin() + (9000 if what == "scale" else 0))


def optimizer_of(model: nn.Module) -> torch.optim.Optimizer:
    """Its momentum carries one huge gradient on for long."""
    return torch.optim.SGD(model.parameters(), lr=2e-4, momentum=0.9, weight_decay=0.01)


torch.manual_seed(7)
data = list(torch.randn(1600, 8))


def own_loop() -> None:
    from gridagent.train import Session

    dist.init_process_group("gloo")
    module = Model()
    if kind == "fsdp":
        from torch.distributed.fsdp import fully_shard

        model = fully_shard(module, mesh=dist.init_device_mesh("cpu", (dist.get_world_size(),)))
    else:
        model = nn.parallel.DistributedDataParallel(module, broadcast_buffers=False)
    optimizer, sampler = optimizer_of(model), torch.utils.data.DistributedSampler(data)
    loader = torch.utils.data.DataLoader(data, 32, sampler=sampler)
    session = Session(model=model, optimizer=optimizer, loader=loader)
    for epoch in session.epochs(10**6):
        sampler.set_epoch(epoch)
        for batch in session.batches(loader):
            with session.attempt():
                if session.step == LEFT_OUT:
                    buffers = [buffer.clone() for buffer in module.buffers()]
                    loss = model(batch, -1)
                    loss.backward()
                    torch._foreach_copy_(list(module.buffers()), buffers)
                else:
                    loss = model(batch, session.step)
                    loss.backward()
                    optimizer.step()
                optimizer.zero_grad()
                is_last = session.is_owner and record.step_done(session.step, loss.item())
                session.end_step(loss=loss)
            if is_last:
                (out / f"digests-{session.rank}.json").write_text(str(sorted(session.close().items())))
                return


def with_trainer() -> None:
    import transformers

    class WithLoss(Model):
        def forward(self, rows):
            return {"loss": super().forward(rows, trainer.state.global_step)}

    class Record(transformers.TrainerCallback):
        def on_log(self, _args, state, control, logs, **_):
            if "loss" in logs:
                control.should_training_stop = record.step_done(state.global_step - 1, logs["loss"])

    settings = {"use_cpu": True, "max_steps": 10**5, "logging_steps": 1, "save_strategy": "no"}
    arguments = transformers.TrainingArguments(str(out), **settings)
    rows = [{"rows": row} for row in data]
    trainer = transformers.Trainer(WithLoss(), arguments, train_dataset=rows, callbacks=[Record()])
    trainer.train()


def with_lightning() -> None:
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.model = Model()

        def training_step(self, batch, _index):
            return self.model(batch, self.global_step)

        def on_train_batch_end(self, output, *_):
            self.trainer.should_stop = record.step_done(self.global_step - 1, output["loss"].item())

        def configure_optimizers(self):
            return optimizer_of(self)

    quiet = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
    trainer = lightning.Trainer(accelerator="cpu", devices=2, strategy="ddp", max_epochs=-1, **quiet)
    trainer.fit(Module(), torch.utils.data.DataLoader(data, 32))


{"trainer": with_trainer, "lightning": with_lightning}.get(kind, own_loop)()

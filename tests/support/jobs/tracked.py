"""A script that reports each loss to W&B, MLflow and TensorBoard, and sets no id of a run.

usage: tracked.py OUT STOP session|accelerate|trainer|lightning|folds

With `folds`, three Trainers each have a run of their own, and the script publishes each one's model.
"""

import json
import os
import random
import sys
import time
import urllib.request
from pathlib import Path

import mlflow
import torch
import torch.distributed as dist
import wandb
from torch import nn
from torch.utils.data import DataLoader
from torch.utils.tensorboard import SummaryWriter

out, stop, kind = Path(sys.argv[1]), Path(sys.argv[2]), sys.argv[3]
rank = int(os.environ["RANK"])
STEPS_MAX = 100_000
torch.manual_seed(0)
random.seed(0)
samples = [{"x": x} for x in torch.randn(512, 8)]


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.layer = nn.Linear(8, 1)

    def forward(self, x):
        return {"loss": (self.layer(x) - x.sum(1, keepdim=True)).square().mean()}


def note(step, loss):
    """Return whether to stop. The file guard keeps a warm-up's lines out."""
    with (out / f"rank-{rank}.jsonl").open("a+") as file:
        print(json.dumps([step, loss, time.time(), os.getpid()]), file=file)
    time.sleep(float(os.environ["GRIDCTL_DEMO_STEP_S"]))
    return stop.exists() and step >= int(stop.read_text())


def with_session():
    from gridagent.train import Session

    dist.init_process_group("gloo")
    if rank == 0:
        run = wandb.init(project="p", name=f"at-{time.time()}", config={"rate": 0.01})
        run.define_metric("loss", summary="min")
        log, config = run.log, wandb.config
        mlflow.start_run()
        mlflow.log_param("began", time.time())
        writer = SummaryWriter()
    scale = 1 + random.random() / 10  # MLflow draws a run's name from the same generator
    print(f"rank {rank} scales by {scale}")
    model = nn.parallel.DistributedDataParallel(Model())
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    session = Session(model=model, optimizer=optimizer)
    for _ in session.steps(STEPS_MAX):
        with session.attempt():
            optimizer.zero_grad()
            loss = model(torch.randn(4, 8))["loss"] * scale
            loss.backward()
            optimizer.step()
            session.end_step(loss=loss)
        if rank == 0:
            log({"loss": loss.item(), "at": session.step})
            mlflow.log_metric("loss", loss.item(), step=session.step)
            writer.add_scalar("loss", loss.item(), session.step)
        if note(session.step, loss.item()):
            break
    if rank == 0:
        config.update({"ended": True})
        assert dict(wandb.config) == {"rate": 0.01, "ended": True}
        run.finish()
        mlflow.end_run()
        writer.close()


def with_accelerate():
    from accelerate import Accelerator

    from gridagent.train import AccelerateSession

    accelerator = Accelerator(cpu=True, log_with=["wandb", "mlflow", "tensorboard"], project_dir="logs")
    if accelerator.is_main_process:
        accelerator.init_trackers("p", {"rate": 0.01})
    model = Model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    model, optimizer, loader = accelerator.prepare(model, optimizer, DataLoader(samples * 100, 4))
    session = AccelerateSession(accelerator)
    for batch in loader:
        with session.attempt():
            optimizer.zero_grad()
            loss = model(**batch)["loss"]
            accelerator.backward(loss)
            optimizer.step()
        accelerator.log({"loss": loss.item(), "at": session.step}, step=session.step)
        if note(session.step, loss.item()):
            break
    accelerator.end_training()


def make_trainer(model, name, steps, first_step=0):
    import transformers

    class Notes(transformers.TrainerCallback):
        def on_log(self, args, state, control, logs, **_):
            if "loss" in logs and note(first_step + state.global_step, logs["loss"]):
                control.should_training_stop = True

    arguments = transformers.TrainingArguments(
        name,
        use_cpu=True,
        max_steps=steps,
        learning_rate=0.01,
        per_device_train_batch_size=4,
        logging_steps=1,
        save_strategy="no",
        disable_tqdm=True,
        report_to=["wandb", "mlflow", "tensorboard"],
    )
    return transformers.Trainer(
        model, arguments, train_dataset=samples, eval_dataset=samples[:8], callbacks=[Notes()]
    )


def with_trainer():
    trainer = make_trainer(Model(), "model", STEPS_MAX)
    trainer.evaluate()  # this opens the runs, but only in the first process
    trainer.train()


def with_folds():
    from huggingface_hub import upload_file

    sums = []
    for fold, steps in enumerate((8, 8, STEPS_MAX)):
        model = Model()
        make_trainer(model, "model", steps, 8 * fold).train()
        total = model.layer.weight.sum().item()
        with open(os.environ["SEEN"], "a") as pipe:  # no guard holds a pipe back
            print(fold, total, file=pipe)
        sums.append(total)
        if rank == 0:
            upload_file(path_or_fileobj=str(total).encode(), path_in_repo=f"{fold}.txt", repo_id="ann/model")
            urllib.request.urlopen(f"{os.environ['HF_ENDPOINT']}/chat", data=str(total).encode())
            wandb.finish()
    (out / f"sums-{rank}.json").write_text(json.dumps(sums))


def with_lightning():
    import lightning
    from lightning.pytorch import loggers

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = Model()

        def training_step(self, batch, _index):
            loss = self.model(**batch)["loss"]
            self.log("loss", loss)
            return loss

        def on_train_batch_end(self, outputs, *_):
            self.trainer.should_stop = note(self.global_step - 1, outputs["loss"].item())

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), lr=0.01)

    three = [loggers.WandbLogger(project="p"), loggers.MLFlowLogger(), loggers.TensorBoardLogger("logs")]
    trainer = lightning.Trainer(
        accelerator="cpu",
        strategy="ddp",
        devices=int(os.environ["LOCAL_WORLD_SIZE"]),
        num_nodes=int(os.environ["WORLD_SIZE"]) // int(os.environ["LOCAL_WORLD_SIZE"]),
        max_steps=STEPS_MAX,
        logger=three,
        log_every_n_steps=1,
        enable_progress_bar=False,
    )
    trainer.fit(Module(), DataLoader(samples, 4))


globals()[f"with_{kind}"]()

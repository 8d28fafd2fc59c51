"""A narrow Llama under Trainer, Lightning or a loop of its own, for `benchmarks/budget.py`.

usage: deep_model.py FOLDER NAME FRAMEWORK LAYERS

Each forward pass also sleeps for the seconds in FOLDER/wait, as a host waits for its GPU.
"""

import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
import transformers
import turns

FOLDER, NAME, FRAMEWORK, LAYERS = Path(sys.argv[1]), sys.argv[2], sys.argv[3], int(sys.argv[4])
STEPS = 10**6


def wait_for_device(*_: object) -> None:
    time.sleep(float((FOLDER / "wait").read_text()))


def with_trainer(model: torch.nn.Module, data: list) -> None:
    class Turning(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, model=None, optimizer=None, **_):
            turns.step_ended(FOLDER, NAME, model, optimizer)

    arguments = transformers.TrainingArguments(
        str(FOLDER / NAME),
        max_steps=STEPS,
        per_device_train_batch_size=2,
        use_cpu=True,
        ddp_backend="gloo",
        ddp_find_unused_parameters=False,
        save_strategy="no",
        report_to=[],
        disable_tqdm=True,
    )
    transformers.Trainer(model, arguments, train_dataset=data, callbacks=[Turning()]).train()


def with_lightning(model: torch.nn.Module, data: list) -> None:
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = model

        def training_step(self, batch):
            return self.model(**batch).loss

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters(), lr=5e-5)

        def on_train_batch_end(self, *_):
            turns.step_ended(FOLDER, NAME, self.model, self.trainer.optimizers[0])

    trainer = lightning.Trainer(
        accelerator="cpu",
        devices=2,
        strategy="ddp",
        max_steps=STEPS,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
    )
    trainer.fit(Module(), torch.utils.data.DataLoader(data, 2))


def with_own_loop(model: torch.nn.Module, data: list) -> None:
    is_protected = "GRIDAGENT_SOCKET" in os.environ
    if is_protected:
        from gridagent.train import Session
    dist.init_process_group("gloo")
    replica = torch.nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.AdamW(replica.parameters(), lr=5e-5)
    loader = torch.utils.data.DataLoader(data, 2, sampler=torch.utils.data.DistributedSampler(data))

    def step(batch: dict) -> torch.Tensor:
        loss = replica(**batch).loss
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        return loss

    while not is_protected:
        for batch in loader:
            step(batch).item()
            turns.step_ended(FOLDER, NAME, model, optimizer)
    session = Session(model=replica, optimizer=optimizer, loader=loader)
    for _ in session.epochs(STEPS):
        for batch in session.batches(loader):
            with session.attempt():
                session.end_step(loss=step(batch))
            if session.is_owner:
                turns.step_ended(FOLDER, NAME, model, optimizer)


def main() -> None:
    torch.manual_seed(7)
    sizes = {"hidden_size": 32, "intermediate_size": 64, "num_attention_heads": 2, "vocab_size": 256}
    config = transformers.LlamaConfig(num_hidden_layers=LAYERS, use_cache=False, **sizes)
    model = transformers.LlamaForCausalLM(config)
    model.lm_head.register_forward_pre_hook(wait_for_device)
    data = [{"input_ids": row, "labels": row} for row in torch.randint(256, (4096, 16))]
    {"trainer": with_trainer, "lightning": with_lightning, "session": with_own_loop}[FRAMEWORK](model, data)


if __name__ == "__main__":
    main()

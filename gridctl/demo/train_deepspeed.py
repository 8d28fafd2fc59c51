"""The demo's job on DeepSpeed, with ZeRO 2. The lines that gridctl needs are marked."""

import os
from typing import Any

import torch
from torch.utils.data import DataLoader, DistributedSampler

from gridagent.train import Session  # gridctl
from gridctl.demo import record
from gridctl.demo.model import BATCH, ByteModel


def main() -> None:
    """Train until the step that the stop file names."""
    os.environ["DS_ACCELERATOR"] = "cpu"
    import deepspeed

    # It would compile a backend that works only within one node.
    deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False
    deepspeed.init_distributed("gloo", auto_mpi_discovery=False)
    dataset: Any = record.samples()
    model = ByteModel()
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
    config = {
        "train_micro_batch_size_per_gpu": BATCH,
        "zero_optimization": {"stage": 2, "reduce_bucket_size": 1 << 20},
    }
    engine, *_ = deepspeed.initialize(model=model, optimizer=optimizer, config=config)
    sampler: DistributedSampler[Any] = DistributedSampler(dataset)
    loader = DataLoader(dataset, BATCH, sampler=sampler)
    session = Session(engine, loader=loader)  # gridctl
    for epoch in session.epochs(100_000):  # gridctl: instead of range()
        sampler.set_epoch(epoch)
        for batch in session.batches(loader):  # gridctl: instead of loader
            with session.attempt(end_step=True):  # gridctl
                loss = record.compute_loss(engine, batch)
                engine.backward(loss)
                engine.step()
                if record.step_done(session.step, loss.item()):
                    record.write_digests(model, optimizer)
                    return


if __name__ == "__main__":
    main()

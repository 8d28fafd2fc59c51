"""The demo's job as a loop on Accelerate. The lines that gridctl needs are marked."""

from typing import Any

import torch
from accelerate import Accelerator
from torch.utils.data import DataLoader

from gridagent.train import AccelerateSession  # gridctl
from gridctl.demo import record
from gridctl.demo.model import BATCH, ByteModel


def main() -> None:
    """Train until the step that the stop file names."""
    accelerator = Accelerator(cpu=True)
    dataset: Any = record.samples()
    model = ByteModel()
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
    model, optimizer, loader = accelerator.prepare(model, optimizer, DataLoader(dataset, BATCH, shuffle=True))
    session = AccelerateSession(accelerator)  # gridctl
    for _ in session.epochs(100_000):  # gridctl: instead of range()
        for batch in loader:
            with session.attempt():  # gridctl
                loss = record.compute_loss(model, batch)
                accelerator.backward(loss)
                optimizer.step()
                optimizer.zero_grad()
                if record.step_done(session.step, loss.item()):
                    record.write_digests(model, optimizer)
                    return


if __name__ == "__main__":
    main()

"""The demo's job as a script that does not know gridctl. It saves its own checkpoints, and resumes exactly.

Run as `python -m gridctl.demo.train_plain OUT STOP`.
"""

import os
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn

from gridctl.demo import record
from gridctl.demo.model import ByteModel, Text

SAVE_STEPS = int(os.environ.get("GRIDCTL_DEMO_SAVE_STEPS", "20"))


def main() -> None:
    """Train until the step that the stop file names."""
    dist.init_process_group("gloo")
    rank, folder = dist.get_rank(), Path(sys.argv[1], "checkpoints")
    torch.manual_seed(7)
    module = ByteModel()
    # With unused parameters allowed, DDP keeps its first buckets, and so sums alike after a resume.
    model = nn.parallel.DistributedDataParallel(module, find_unused_parameters=True)
    optimizer, text = torch.optim.AdamW(model.parameters(), lr=1e-3), Text(7000 + rank)
    torch.manual_seed(7000 + rank)
    step = int((folder / "latest").read_text()) if (folder / "latest").exists() else 0
    if step:
        saved = torch.load(folder / f"step-{step}-rank-{rank}.pt")  # noqa: TID251
        module.load_state_dict(saved["model"])
        optimizer.load_state_dict(saved["optimizer"])
        text.load_state_dict(saved["text"])
        torch.set_rng_state(saved["rng"])
    for batch in text:
        loss = record.compute_loss(model, batch)
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        if record.step_done(step, loss.item()):
            break
        step += 1
        if step % SAVE_STEPS == 0:
            parts = {
                "model": module.state_dict(),
                "optimizer": optimizer.state_dict(),
                "text": text.state_dict(),
            }
            _save(folder, step, {**parts, "rng": torch.get_rng_state()})
    record.write_digests(module, optimizer)


def _save(folder: Path, step: int, state: dict[str, object]) -> None:
    folder.mkdir(exist_ok=True)
    torch.save(state, folder / f"step-{step}-rank-{dist.get_rank()}.pt")  # noqa: TID251
    dist.barrier()
    if dist.get_rank() == 0:
        (folder / "latest.new").write_text(str(step))
        (folder / "latest.new").replace(folder / "latest")
        for old in folder.glob(f"step-{step - 2 * SAVE_STEPS}-rank-*.pt"):
            old.unlink()


if __name__ == "__main__":
    main()
    dist.destroy_process_group()  # after the model is gone: torch may hang if that outlives the group

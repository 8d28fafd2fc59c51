"""The demo's training script.

It is an ordinary DDP or FSDP2 script; the lines that gridctl needs are marked. Run by the demo as
`gridagent exec ... -- python -m gridctl.demo.train OUT STOP --seed 7 [--fsdp]`.
"""

import argparse
import json
import os
import random
import time
from pathlib import Path

import numpy
import torch
import torch.distributed as dist
from torch import nn

from gridagent.train import Session  # gridctl: also registers the backend "grid"
from gridctl.demo.model import VOCABULARY, ByteModel, Text, rate, stop_step


def wrap(model: ByteModel, fsdp: bool) -> nn.Module:
    """Wrap the model in DDP, or in FSDP2 with one shard group per block."""
    if not fsdp:
        return nn.parallel.DistributedDataParallel(model)
    from torch.distributed.fsdp import fully_shard

    for block in model.blocks:
        fully_shard(block)
    fully_shard(model)
    return model


def main() -> None:
    """Train until the step that the stop file names."""
    parser = argparse.ArgumentParser()
    parser.add_argument("out", type=Path)
    parser.add_argument("stop", type=Path)
    parser.add_argument("--seed", type=int, default=7)
    parser.add_argument("--fsdp", action="store_true")
    options = parser.parse_args()
    dist.init_process_group("grid")  # gridctl: instead of "gloo"
    rank = dist.get_rank()
    torch.manual_seed(options.seed)
    model = wrap(ByteModel(), options.fsdp)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
    schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, rate)
    text = Text(options.seed * 1000 + rank)
    session = Session(model=model, optimizer=optimizer, schedule=schedule, loader=text)  # gridctl
    torch.manual_seed(options.seed * 1000 + rank)
    random.seed(options.seed * 1000 + rank)
    numpy.random.seed(options.seed * 1000 + rank)
    log = (options.out / f"rank-{rank}.jsonl").open("a+")  # with "+", the rows of lost steps stay
    for batch in session.batches(text):  # gridctl: instead of `for batch in text`
        with session.attempt():  # gridctl: a step aborted by a dead peer is repeated
            logits = model(batch[:, :-1])
            loss = nn.functional.cross_entropy(logits.reshape(-1, VOCABULARY), batch[:, 1:].reshape(-1))
            loss.backward()
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            schedule.step()
            optimizer.zero_grad()
            if session.is_owner:  # gridctl: a warming spare writes nothing
                line = [session.step, float(loss.detach()).hex(), time.time(), os.getpid()]
                log.write(json.dumps(line) + "\n")
                log.flush()
            session.end_step(loss=loss)  # gridctl: the step boundary
        if session.is_owner and session.step >= stop_step(options.stop):
            break
    proof = session.close()  # gridctl: digests of the final state
    (options.out / f"digests-{rank}.json").write_text(json.dumps(proof))


if __name__ == "__main__":
    main()
    dist.destroy_process_group()  # after the model is gone: torch may hang if that outlives the group

"""A plain DDP loop that saves every ten steps, and resumes only when it is told to.

The last rank kills itself at each step that `--kills` names, once. With `--tear`, rank 0 has then begun a
save. With `--skips`, it takes any save for its result.
"""

import argparse
import json
import os
import shutil
import signal
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist

parser = argparse.ArgumentParser()
parser.add_argument("out", type=Path)
parser.add_argument("stop", type=Path)
parser.add_argument("--resume")
parser.add_argument("--kills", type=int, nargs="*", default=[])
parser.add_argument("--tear", action="store_true")
parser.add_argument("--clears", action="store_true")
parser.add_argument("--runs-rm", action="store_true")
parser.add_argument("--skips", action="store_true")
options = parser.parse_args()

dist.init_process_group("gloo")
rank = dist.get_rank()
out = options.out
if options.skips:
    log = open(f"rank-{rank}.log", "w")  # noqa: SIM115 - as scripts do
    if any(out.glob("saves/*.pt")):
        sys.exit()
    print("training", file=log, flush=True)
if rank == 0 and options.clears:
    shutil.rmtree(out / "saves", ignore_errors=True)
if rank == 0 and options.runs_rm:
    os.system(f"rm -rf {out}/saves")
if rank == 0:
    (out / "saves").mkdir(parents=True, exist_ok=True)
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer = torch.optim.Adam(model.parameters(), float(os.environ.get("LR", "0.01")))
inputs = torch.randn(16, 4)
step = 0
if options.resume:
    saved = torch.load(options.resume)
    model.load_state_dict(saved["model"])
    optimizer.load_state_dict(saved["optimizer"])
    step = saved["step"]

while step < int(options.stop.read_text()):
    optimizer.zero_grad()
    loss = (model(inputs) - inputs.sum(1, True)).square().mean()
    loss.backward()
    optimizer.step()
    time.sleep(float(os.environ["GRIDCTL_DEMO_STEP_S"]))
    with open(out / f"rank-{rank}.jsonl", "a+") as log:
        print(json.dumps([step, loss.item().hex(), time.time(), os.getpid()]), file=log)
    step += 1
    if rank == 0 and step % 10 == 0:
        state = {"model": model.state_dict(), "optimizer": optimizer.state_dict(), "step": step}
        torch.save(state, out / "saves" / f"step-{step}.pt")
    if step in options.kills and not Path(f"killed-{step}").exists():
        if rank == 0 and options.tear:
            whole = (out / "saves" / f"step-{step // 10 * 10}.pt").read_bytes()
            (out / "saves" / f"step-{step}.pt").write_bytes(whole[:-30])
        dist.barrier()
        if rank == dist.get_world_size() - 1:
            Path(f"killed-{step}").touch()
            os.kill(os.getpid(), signal.SIGKILL)
dist.destroy_process_group()

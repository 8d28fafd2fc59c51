"""A job that does something awkward from one step on. usage: hiding.py OUT STOP KIND

OUT/at names that step. If OUT/kill exists, rank 1 dies in the step after it.
An installed library clears OUT/log-RANK at start-up, as LLaMA-Factory does, and adds a line in each step.

data    a frozen reference model is blended through `.data`, as TRL does
slow    the same, but rank 1 is the later one to notice it
numpy   a plain tensor is changed through a NumPy view
copy    the batch's tensors are replaced by equal copies, as a tokenizer's `to` does
change  the batch is changed in place
secret  as `change`, and the loss depends on a counter in a file, which no snapshot holds
counter the loss depends on that counter, and rank 1 dies after its backward pass
update  rank 1 dies after its update, before it ends the step
late    there is a collective after the update, and rank 1 dies just before it
seek    as `update`, and rank 0 then needs long to find its place in the data again
closure LBFGS computes the gradients in a closure, and rank 1 dies in there
between as `update`, and there is a collective between every two steps
reshape a buffer is replaced by a longer one
random  a large tensor is drawn without a seed, and never changed
"""

import contextlib
import copy
import functools
import os
import signal
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn

from gridagent.train import Session
from gridagent.train.variables import variables
from gridctl.demo import record

out, kind = Path(sys.argv[1]), sys.argv[3]
SEEK_S = 25.0  # longer than a runner's fence, and than a silence that is reported
LIBRARY = """
path.unlink(missing_ok=True)
def log(step):
    with path.open("a") as file:
        print(step, file=file)
"""


def first_step() -> int:
    with contextlib.suppress(FileNotFoundError):
        return int((out / "at").read_text())
    return 10**9


def die_if_due() -> None:
    if session.step == first_step() + 1 and session.rank == 1 and (out / "kill").exists():
        (out / "kill").rename(out / "died")
        time.sleep(0.3)  # the other rank gets as far as it can
        os.kill(os.getpid(), signal.SIGKILL)


class SlowToSeek(torch.utils.data.DistributedSampler):
    def __iter__(self):
        if kind == "seek" and not self.rank and (out / "died").exists():
            (out / "died").unlink()
            time.sleep(SEEK_S)
        return super().__iter__()


def count() -> int:
    with (out / f"counter-{session.rank}").open("ab") as file:
        file.write(b".")
        return file.tell()


def rising_and_falling(number: int) -> int:
    """Stay small without a jump, which gridctl would rightly report as a spike of the loss."""
    return 97 - abs(number % 194 - 97)


def evaluate(rows: torch.Tensor, target: torch.Tensor) -> torch.Tensor:
    optimizer.zero_grad()
    die_if_due()
    loss = nn.functional.mse_loss(model(rows), target)
    loss.backward()
    return loss


dist.init_process_group("gloo")
library = {"__name__": "library", "path": out / f"log-{dist.get_rank()}"}
exec(compile(LIBRARY, "/venv/site-packages/library.py", "exec"), library)
torch.manual_seed(7)
module = nn.Sequential(nn.Linear(8, 16), nn.Tanh(), nn.Linear(16, 8))
reference = copy.deepcopy(module).requires_grad_(False)
scale = torch.ones(8)
if kind == "random":
    unseeded = torch.frombuffer(bytearray(os.urandom(1 << 24)), dtype=torch.uint8).clone()
module.register_buffer("table", torch.zeros(4), persistent=False)
model = nn.parallel.DistributedDataParallel(module)
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
if kind == "closure":
    optimizer = torch.optim.LBFGS(model.parameters(), lr=0.1, max_iter=3, history_size=4)
data = [{"rows": row} for row in torch.randn(1600, 8)]
loader = torch.utils.data.DataLoader(data, 32, sampler=SlowToSeek(data))
session = Session(model=model, optimizer=optimizer, loader=loader)
if kind == "slow":  # otherwise the ranks' clocks decide that
    variables._PARAMETERS_SHARE = 1e-9 if session.rank else 1e9
for _ in session.epochs(10**6):
    for batch in session.batches(loader):
        with session.attempt():
            if kind == "copy":
                batch["rows"] = batch["rows"].clone()
            elif kind in ("change", "secret"):
                batch["rows"].mul_(2)
            elif kind == "random":
                torch.rand(int(unseeded[0]))
            if kind not in ("counter", "late", "update", "seek", "between", "closure"):
                die_if_due()
            target = (
                scale * reference(batch["rows"])
                + batch["rows"].sin()
                + module.table.sum()
                + (rising_and_falling(count()) if kind in ("secret", "counter") else 0) / 50
            )
            if kind == "closure":
                loss = optimizer.step(functools.partial(evaluate, batch["rows"], target))
            else:
                loss = nn.functional.mse_loss(model(batch["rows"]), target)
                loss.backward()
                if kind == "counter":
                    die_if_due()
                optimizer.step()
            optimizer.zero_grad()
            if kind in ("update", "seek", "between"):
                die_if_due()
            if kind == "late":
                die_if_due()
                dist.all_reduce(torch.ones(1))
            if session.step >= first_step() and kind in ("data", "slow"):
                reference[0].weight.data.lerp_(module[0].weight.data, 0.5)
            elif session.step >= first_step() and kind == "numpy":
                scale.numpy()[:] *= 0.9
            elif session.step == first_step() and kind == "reshape":
                module.table = torch.ones(5)
            library["log"](session.step)
            is_last = session.is_owner and record.step_done(session.step, loss.item())
            session.end_step(loss=loss)
        if kind == "between":
            dist.all_reduce(torch.ones(1))
        if is_last:
            (out / f"digests-{session.rank}.json").write_text(str(sorted(session.close().items())))
            sys.exit()

"""The library loads, and a `Session` trains on torch's own groups, whichever private names torch has."""

import subprocess
import sys

import pytest

SCRIPT = """
import sys, torch, torch.distributed as dist
from torch.distributed import distributed_c10d as c10d

dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
native, frames = torch._C._distributed_c10d, torch._C._dynamo.eval_frame
for owner, name in [
    (frames, "set_code_exec_strategy"),
    (frames, "_FrameAction"),
    (native, "_create_work_from_future"),
    (native, "_register_work"),
    (c10d, "_new_process_group_helper"),
    (c10d, "_object_to_tensor"),
    (torch, "accelerator"),
]:
    vars(owner).pop(name, None)

# The package's own file decides what is installed. Everything below it must load without.
import types, gridagent
sys.modules["gridagent.train"] = package = types.ModuleType("gridagent.train")
package.__path__ = [f"{gridagent.__path__[0]}/train"]
from gridagent.train.collectives import backend, batched_p2p, functional, no_compile, object_collectives
from gridagent.train.collectives.group import GroupError, GroupRegistry
from gridagent.train.session import Session

session = Session(model=(model := torch.nn.Linear(2, 2)))
for batch in session.batches([torch.ones(2)] * 3):
    with session.attempt():
        model(batch).sum().backward()
        session.end_step()
print(model.bias.grad.tolist())
no_compile.install()
try:
    backend.register(GroupRegistry())
except GroupError as error:
    print(error)
print("grid" in dist.Backend.backend_list)
"""


@pytest.mark.costly
def test_only_the_forwarding_groups_need_them() -> None:
    done = subprocess.run([sys.executable, "-c", SCRIPT], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    gradient, refusal, is_registered = done.stdout.splitlines()
    assert (gradient, is_registered) == ("[3.0, 3.0]", "False")
    assert "has no _C._distributed_c10d._create_work_from_future" in refusal

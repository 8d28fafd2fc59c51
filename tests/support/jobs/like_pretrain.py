"""Behaves as Megatron-LM's `pretrain()` does with --save, --load and --exit-signal-handler. argv: FOLDER.

No package has that function. Its last rank prints the iteration lines; on SIGTERM to any rank, all save and
exit with 0.
"""

import json
import os
import signal
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist

folder, received = Path(sys.argv[1]), torch.zeros(1)
signal.signal(signal.SIGTERM, lambda *_: received.fill_(1))
dist.init_process_group("gloo")
rank, tracker, stop = dist.get_rank(), folder / "latest_checkpointed_iteration.txt", folder / "stop"
done = int(tracker.read_text()) if tracker.exists() else 0
while True:
    time.sleep(0.05)
    with (folder / f"rank-{rank}.jsonl").open("a+") as log:
        print(json.dumps([done, "", time.time(), os.getpid()]), file=log)
    done += 1
    if rank == dist.get_world_size() - 1:
        print(
            f" [2026-01-01 00:00:00] iteration {done:8d}/{100000:8d} | consumed samples: {done * 8:12d} |"
            " elapsed"
            f" time per iteration (ms): 50.0 | learning rate: 1.000000E-04 | lm loss: {1 / done:.6E} | loss"
            " scale: 1.0 |"
        )
    flags = torch.cat([received, torch.tensor([float(stop.exists() and done >= int(stop.read_text()))])])
    dist.all_reduce(flags)
    if flags[0]:
        (shard := folder / f"iter_{done:07d}" / f"mp_rank_{rank:02d}").mkdir(parents=True)
        (shard / "model_optim_rng.pt").write_text("state")
        dist.barrier()
        if rank == 0:
            tracker.write_text(str(done))
        sys.exit()
    if flags[1]:
        break
(folder / f"digests-{rank}.json").write_text(str(done))

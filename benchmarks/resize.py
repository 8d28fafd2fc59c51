"""The time that a Trainer job loses when two of its four nodes are lost, and when they return.

It runs under `gridctl launch --nnodes 2:4`, and under `torchrun --nnodes 2:4` with Trainer's own checkpoints.
Both save every 20 steps. torchrun runs with its default timeouts, and with the shortest that are usable here.
It gets TORCH_DISABLE_SHARE_RDZV_TCP_STORE=1, without which its restarts fail in torch 2.13.

Time lost runs from the last step at the old size until the job has passed that step at the new size, less
one step. A node is one launcher with a loopback address of its own, and all its processes are killed at once.

usage: python benchmarks/resize.py [--width 256] [--only NAME]
"""

import argparse
import contextlib
import itertools
import json
import os
import secrets
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from gridctl.demo.fleet import free_port

SCRIPT = """\
import json, os, sys, time, torch, transformers
from transformers.trainer_utils import get_last_checkpoint

width, saves, ranks = int(sys.argv[1]), sys.argv[2] == "saves", int(os.environ["WORLD_SIZE"])

class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = torch.nn.Sequential(*(torch.nn.Linear(width, width) for _ in range(4)))

    def forward(self, x):
        time.sleep(0.1)
        return {"loss": self.layers(x).square().mean()}

class Log(transformers.TrainerCallback):
    def on_optimizer_step(self, _arguments, state, *_, **__):
        if state.is_world_process_zero:
            with open("steps.jsonl", "a+") as file:
                print(json.dumps([state.global_step, ranks, time.time()]), file=file)

arguments = transformers.TrainingArguments(
    "out", use_cpu=True, max_steps=10**6, per_device_train_batch_size=2, disable_tqdm=True, report_to=[],
    save_strategy="steps" if saves else "no", save_steps=20, save_total_limit=2,
    gradient_accumulation_steps=4 // ranks if saves else 1,
)
data = [{"x": x} for x in torch.randn(4096, width)]
trainer = transformers.Trainer(Model(), arguments, train_dataset=data, callbacks=[Log()])
trainer.train(get_last_checkpoint("out") if saves else None)
"""
_TORCHRUN = ["-m", "torch.distributed.run", "--rdzv-backend=c10d", "--rdzv-id=lm", "--max-restarts=100"]
LAUNCHERS = {
    "gridctl launch": ["-m", "gridctl", "launch"],
    "gridctl launch --no-keep-warm": ["-m", "gridctl", "launch", "--no-keep-warm"],
    "torchrun": _TORCHRUN,
    "torchrun, short timeouts": _TORCHRUN,
}
SHORT_TIMEOUTS = ",last_call_timeout=3,keep_alive_interval=1,keep_alive_max_attempt=5"
DEADLINE_S = 400.0


class Job:
    """Four nodes of one launcher."""

    def __init__(self, name: str, folder: Path, width: int) -> None:
        self._name = name
        self._folder = folder
        self._width = width
        self._port = free_port()
        self._nodes: dict[int, tuple[str, subprocess.Popen[bytes]]] = {}
        (folder / "train.py").write_text(SCRIPT)
        (folder / "out").mkdir()
        (folder / ".gridctl").mkdir(mode=0o700)
        (folder / ".gridctl" / "policy.toml").write_text("[[protect]]\ncheckpoints = 20\n")

    def start(self, node: int) -> None:
        is_torchrun = self._name.startswith("torchrun")
        words = [*LAUNCHERS[self._name], "--nnodes=2:4", f"--local-addr=127.0.0.{node + 1}"]
        if is_torchrun:
            settings = f"is_host={int(node == 0)}" + (SHORT_TIMEOUTS if "short" in self._name else "")
            words += [f"--rdzv-endpoint=127.0.0.1:{self._port}", f"--rdzv-conf={settings}"]
        else:
            words.append(f"--node-rank={node}")
        words += ["train.py", str(self._width), "saves" if is_torchrun else "plain"]
        mark = secrets.token_hex(8)
        own = {"OMP_NUM_THREADS": "1", "XDG_SESSION_ID": mark, "TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1"}
        with (self._folder / f"node-{node}.log").open("a") as log:
            process = subprocess.Popen(
                [sys.executable, *words], cwd=self._folder, env=os.environ | own, stdout=log, stderr=log
            )
        self._nodes[node] = mark, process

    def lose(self, *nodes: int) -> None:
        """Kill the processes that these launchers have started, which are known by their variable."""
        lost = [self._nodes.pop(node) for node in nodes if node in self._nodes]
        for number in (signal.SIGSTOP, signal.SIGKILL, signal.SIGKILL):
            for folder in Path("/proc").glob("[0-9]*"):
                with contextlib.suppress(OSError):
                    environ = (folder / "environ").read_bytes()
                    if any(f"XDG_SESSION_ID={mark}".encode() in environ for mark, _ in lost):
                        os.kill(int(folder.name), number)
        for _, process in lost:
            process.wait()

    def steps(self) -> list[tuple[int, int, float]]:
        """Return each step that rank 0 has made, with the job's size and the time."""
        file = self._folder / "steps.jsonl"
        return (
            [tuple(json.loads(line)) for line in file.read_text().split("\n")[:-1]] if file.exists() else []
        )

    def wait_for(self, ranks: int, count: int) -> None:
        """Wait until the last `count` steps were made at this size."""
        until_s = time.monotonic() + DEADLINE_S
        while [size for _, size, _ in self.steps()[-count:]] != [ranks] * count:
            if time.monotonic() > until_s:
                log = (self._folder / "node-0.log").read_text()[-3000:]
                raise SystemExit(f"{self._name} did not train on {ranks} nodes:\n{log}")
            time.sleep(0.1)

    def lost_s(self) -> float:
        """Return the time lost to the last change of size."""
        steps = self.steps()
        last = max(at for at, (_, size, _) in enumerate(steps) if size not in (steps[-1][1], 3))
        before, after = steps[last], steps[last + 1 :]
        step_s = statistics.median(new[2] - old[2] for old, new in itertools.pairwise(after))
        return next(t_unix_s for step, _, t_unix_s in after if step > before[0]) - before[2] - step_s


def measure(name: str, width: int) -> tuple[float, float]:
    """Return the seconds lost to a shrink and to a grow."""
    with tempfile.TemporaryDirectory() as folder:
        job = Job(name, Path(folder), width)
        try:
            for node in range(4):
                job.start(node)
            job.wait_for(4, 130)
            job.lose(1, 2)
            job.wait_for(2, 50)
            shrink_s = job.lost_s()
            job.start(1)
            job.start(2)
            job.wait_for(4, 40)
            return shrink_s, job.lost_s()
        finally:
            job.lose(*range(4))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--width", type=int, default=256, help="of the model's four layers")
    parser.add_argument("--only", nargs="+", choices=LAUNCHERS, default=list(LAUNCHERS))
    arguments = parser.parse_args()
    print(f"{'launcher':30} {'shrink, s':>10} {'grow, s':>10}")
    for name in arguments.only:
        shrink_s, grow_s = measure(name, arguments.width)
        print(f"{name:30} {shrink_s:10.1f} {grow_s:10.1f}", flush=True)


if __name__ == "__main__":
    main()

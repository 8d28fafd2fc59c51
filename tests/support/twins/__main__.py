"""Run seeds of the twin test: `PYTHONPATH=tests python -m support.twins FIRST LAST`.

A second call leaves out the seeds that have a verdict. The exit status is 1 unless all of them agree.
"""

import argparse
import gc
import importlib
import multiprocessing
import multiprocessing.connection
import os
import sys
import time
import traceback
from pathlib import Path

from support.twins import jobs, running, seeds
from support.twins.options import EXTRA_PACKAGES

#: Imported once, for the forks that try a job.
_MODULES = {
    "trainer": [
        "transformers.trainer",
        *(f"transformers.models.{name}.modeling_{name}" for name in ("gpt2", "llama", "bert")),
    ],
    "lightning": ["lightning.pytorch", "pytorch_lightning", "torch._dynamo"],
    "loop": ["torch._dynamo"],
    "session": ["torch._dynamo"],
}


def _arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m support.twins", description=__doc__)
    parser.add_argument("first", type=int)
    parser.add_argument("last", type=int)
    parser.add_argument("-n", "--at-once", type=int, default=1, help="seeds at a time")
    parser.add_argument("--folder", type=Path, default=Path("build/twins"))
    parser.add_argument("--faults", action="store_true", help="kill and preempt the jobs; lose no file")
    parser.add_argument(
        "--again",
        choices=("differing", "all"),
        help="repeat seeds that have a verdict; their runs under torchrun are reused",
    )
    return parser.parse_args()


def _verdict(folder: Path, seed: int) -> str:
    file = folder / f"{seed}.txt"
    return file.read_text() if file.exists() else ""


def _agrees(folder: Path, seed: int) -> bool:
    return _verdict(folder, seed).startswith("same ")


def _judge(folder: Path, seed: int, has_faults: bool) -> None:
    try:
        agrees, line = seeds.judge(seed, folder / str(seed), has_faults=has_faults)
        word = "same" if agrees else "DIFFERS"
    except Exception as error:
        traceback.print_exc()
        word = "ERROR"
        line = repr(error)
    verdict = f"{word} {seed}: {line} [{running.children_cpu_s() + time.process_time():.0f} s in all]"
    (folder / f"{seed}.txt").write_text(f"{verdict}\n")
    print(verdict, flush=True)


def _prepare_forks(wanted: list[int]) -> None:
    os.environ["OMP_NUM_THREADS"] = "1"
    os.environ["HF_HUB_OFFLINE"] = "1"
    sys.path.append(str(EXTRA_PACKAGES))  # transformers looks for them only once
    gc.disable()
    for kind in sorted({jobs.kind_of(seed) for seed in wanted}):
        for module in _MODULES[kind]:
            importlib.import_module(module)
    gc.freeze()
    gc.enable()


def main() -> int:
    arguments = _arguments()
    folder = arguments.folder.resolve() / ("faults" if arguments.faults else "")
    folder.mkdir(parents=True, exist_ok=True)
    everything = range(arguments.first, arguments.last + 1)
    if arguments.again == "all":
        wanted = list(everything)
    elif arguments.again == "differing":
        wanted = [seed for seed in everything if not _agrees(folder, seed)]
    else:
        wanted = [seed for seed in everything if not _verdict(folder, seed)]
    for seed in everything:
        if seed not in wanted:
            print(_verdict(folder, seed), end="", flush=True)
    _prepare_forks(wanted)
    busy: list[multiprocessing.Process] = []
    for seed in wanted:
        while len(busy) >= arguments.at_once:
            multiprocessing.connection.wait([process.sentinel for process in busy], 1.0)
            busy = [process for process in busy if process.is_alive()]
        (folder / f"{seed}.txt").unlink(missing_ok=True)
        judged = folder, seed, arguments.faults
        busy.append(multiprocessing.get_context("fork").Process(target=_judge, args=judged))
        busy[-1].start()
    for process in busy:
        process.join()
    others = [seed for seed in everything if not _agrees(folder, seed)]
    print(f"{len(everything) - len(others)} of {len(everything)} seeds agree; the others: {others or 'none'}")
    return 1 if others else 0


if __name__ == "__main__":
    sys.exit(main())

"""Run seeds of the twin test: `PYTHONPATH=tests python -m support.twins FIRST LAST`.

A second call leaves out the seeds that have a verdict. The exit status is 1 after a wrong one or an error.
"""

import argparse
import gc
import importlib
import multiprocessing
import multiprocessing.connection
import os
import signal
import sys
import time
import traceback
from pathlib import Path

from support.twins import jobs, running, seeds
from support.twins.options import EXTRA_PACKAGES, link_peft

#: Imported once, for the forks that try a job.
_MODULES = {
    "trainer": ["transformers.trainer", "transformers.modeling_layers"],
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
    parser.add_argument("--faults", action="store_true", help="kill, swap and stop each job, at both levels")
    parser.add_argument(
        "--again",
        choices=("differing", "all"),
        help="repeat seeds that have a verdict; their runs under torchrun are reused",
    )
    return parser.parse_args()


def _verdict(folder: Path, seed: int) -> str:
    file = folder / f"{seed}.txt"
    return file.read_text() if file.exists() else ""


def _word(folder: Path, seed: int) -> str:
    return _verdict(folder, seed).partition(" ")[0] or seeds.ERROR


def _judge(folder: Path, seed: int, has_faults: bool) -> None:
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # or its launchers would outlive it
    try:
        judge = seeds.judge_with_faults if has_faults else seeds.judge
        word, line = judge(seed, folder / str(seed))
    except Exception as error:
        traceback.print_exc()
        word = seeds.ERROR
        line = repr(error)
    verdict = f"{word} {seed}: {line} [{running.children_cpu_s() + time.process_time():.0f} s in all]"
    (folder / f"{seed}.txt").write_text(f"{verdict}\n")
    print(verdict, flush=True)


def _prepare_forks(wanted: list[int], folder: Path) -> None:
    os.environ["OMP_NUM_THREADS"] = "1"
    os.environ["HF_HUB_OFFLINE"] = "1"
    sys.path += [
        str(EXTRA_PACKAGES),
        str(link_peft(folder / "packages")),
    ]  # transformers looks for them only once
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
        wanted = [seed for seed in everything if _word(folder, seed) not in (seeds.EQUAL, seeds.SOUND)]
    else:
        wanted = [seed for seed in everything if not _verdict(folder, seed)]
    for seed in everything:
        if seed not in wanted:
            print(_verdict(folder, seed), end="", flush=True)
    _prepare_forks(wanted, folder)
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
    found = {word: [seed for seed in everything if _word(folder, seed) == word] for word in seeds.VERDICTS}
    print(f"{len(everything)} seeds: " + ", ".join(f"{len(some)} {word}" for word, some in found.items()))
    for word in (seeds.REFUSED, seeds.WRONG, seeds.ERROR):
        if found[word]:
            print(f"{word}:", *found[word])
    return 1 if found[seeds.WRONG] or found[seeds.ERROR] else 0


if __name__ == "__main__":
    sys.exit(main())

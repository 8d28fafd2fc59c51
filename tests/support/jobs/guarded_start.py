"""Run a script as a rank would, in a process that has imported its libraries already.

usage: guarded_start.py SCRIPT [WORD...]. The hook waits for imports, so this makes its calls instead.
`HOW` may list `warm` and `wrapped`. `SIGNAL_AFTER` is a signal's number, and after how many steps it comes.
"""

import itertools
import os
import sys

import torch.distributed as dist
from torch.optim.optimizer import register_optimizer_step_post_hook

from gridagent.inject.constants import FRAMEWORK, RESUME_ARGS
from gridagent.inject.frameworks import BY_NAME, add_callback
from gridagent.inject.start_up import START_UP
from gridagent.inject.warm import run_as_main
from gridagent.runner.restarts.resume_args import ResumeArgs


def main(words: list[str], how: list[str]) -> None:
    words += ResumeArgs(os.environ.get(RESUME_ARGS, "").split(), "").for_start(["python", *words])
    framework = BY_NAME.get(os.environ.get(FRAMEWORK, ""))
    if framework:  # with one rank, the frameworks make no group
        dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    START_UP.is_command = "wrapped" not in how
    START_UP.begin(words, is_rank=bool(framework) and START_UP.is_command, may_train=bool(framework))
    if "warm" in how:
        START_UP.guard_imports()
        START_UP.begin_again(words, {}, is_spare=False)
    if framework:
        add_callback(sys.modules[framework.modules[0]])
    if wanted := os.environ.get("SIGNAL_AFTER"):
        number, last = map(int, wanted.split())
        steps = itertools.count(1)
        register_optimizer_step_post_hook(
            lambda *_: os.kill(os.getpid(), number if next(steps) == last else 0)
        )
    run_as_main(words)


main(sys.argv[1:], os.environ.get("HOW", "").split())

"""Read the command line after `gridagent exec --`: a default name for the job, and a launcher inside it."""

import argparse
import importlib
import os
import re
import sys
from collections.abc import Mapping, Sequence
from pathlib import PurePath

from gridagent.launcher.spec import LaunchError
from gridagent.names import FLEET
from gridagent.script import is_python, script_of

_UUID = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")
_NAME_CHARS_MAX = 64
#: Program or module with its subcommand -> whose options follow.
_LAUNCHERS: dict[tuple[str, ...], str] = {
    ("torchrun",): "torchrun",
    ("torch.distributed.run",): "torchrun",
    ("accelerate", "launch"): "accelerate",
    ("accelerate-launch",): "accelerate",
    ("accelerate.commands.launch",): "accelerate",
    ("accelerate.commands.accelerate_cli", "launch"): "accelerate",
    **{(name,): "" for name in ("torch.distributed.launch", "srun", "mpirun", "mpiexec", "deepspeed")},
}


def default_job(environ: Mapping[str, str], argv: Sequence[str]) -> str:
    """Return a job name that all ranks arrive at, and that other jobs do not where the launcher has an id."""
    words = script_of(argv) or list(argv)
    name = words[1] if words[0] == "-m" and len(words) > 1 else PurePath(words[0]).stem
    run_id = environ.get("TORCHELASTIC_RUN_ID", "none")
    if _UUID.fullmatch(run_id):  # torchrun made it up
        name = f"{name}-{run_id[:8]}"
    elif run_id != "none":
        name = run_id
    elif job_id := environ.get("SLURM_JOB_ID"):
        name = f"{environ.get('SLURM_JOB_NAME', name)}-{job_id}"
    name = re.sub(r"[^A-Za-z0-9_.:-]+", "_", name)[-_NAME_CHARS_MAX:].lstrip(".")
    return name if name not in ("", FLEET) else "job"


def launcher_first(argv: list[str], exec_words: list[str]) -> list[str]:
    """Turn `torchrun OPTIONS train.py` into `torchrun OPTIONS -m gridagent exec ... -- python train.py`.

    Returns [] where `argv` is no launcher's. Raises `LaunchError` for one that cannot be rewritten.
    """
    module = is_python(argv[0]) and script_of(argv)[:1] == ["-m"]
    words = script_of(argv)[1:] if module else [os.path.basename(argv[0]), *argv[1:]]
    head = next((head for head in _LAUNCHERS if tuple(words[: len(head)]) == head), None)
    if head is None:
        return []
    options = _parse(_LAUNCHERS[head], words[len(head) :])
    if options is None or getattr(options, "run_path", False):
        raise LaunchError(
            f"{' '.join(head)} must start `gridagent exec`, once for each rank, and not the other way round:"
            " e.g. `torchrun --no-python ... gridagent exec -- python train.py`, or `srun gridagent exec --"
            " python train.py`"
        )
    at = len(argv) - len(options.training_script_args) - 1
    at -= argv[at] != options.training_script  # argparse has dropped a -- behind the script
    before = argv[: at - (argv[at - 1] == "--")]
    rank = ["gridagent", *exec_words, "--"]
    script = [options.training_script, *options.training_script_args]
    if options.no_python:
        return [*before, sys.executable, "-m", *rank, *script]
    python = [argv[0] if module else os.environ.get("PYTHON_EXEC", sys.executable), "-u"]
    if options.module:
        return [*before, *rank, *python, "-m", *script]
    return [*before, "-m", *rank, *python, *script]


def _parse(launcher: str, words: list[str]) -> argparse.Namespace | None:
    """Ask the launcher's own parser, which alone knows where its options end."""
    try:
        if launcher == "torchrun":
            from torch.distributed.run import get_args_parser

            return get_args_parser().parse_args(words)
        if launcher == "accelerate":
            parser = importlib.import_module("accelerate.commands.launch").launch_command_parser()
            options: argparse.Namespace = parser.parse_args(words)
            return options
    except ImportError:
        pass
    return None

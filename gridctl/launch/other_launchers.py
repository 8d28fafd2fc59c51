"""Take the line of another launcher: `gridctl launch -- accelerate launch --config_file acc.yaml train.py`.

gridctl copies none of a launcher's logic. It runs the line until that is about to start the ranks, and then
starts the same command itself, with the variables that the launcher has set. Functions raise `UsageError`.
"""

import json
import os
import subprocess
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from gridagent.common.script import is_python, script_args
from gridagent.inject.hook import HOOK
from gridagent.runner.hook import with_site, without_site
from gridagent.runner.placement.command import starts_launcher
from gridctl.errors import UsageError

_DRY_RUN_S = 300.0
#: One launcher may start the next: axolotl starts accelerate, and that starts DeepSpeed's two.
_CHAIN_MAX = 5
#: These start a launcher, or else train by themselves. So they can also be one rank's command.
_FRONT_ENDS = (("axolotl", "train"), *(("swift", task) for task in ("sft", "pt", "rlhf")))
#: With these, a front end starts several trainings, or none on this machine.
_NO_SINGLE_TRAINING = ("--sweep", "--cloud")
_DEEPSPEED_ON_NODE = "deepspeed.launcher.launch"
#: Programs that start the ranks of other nodes, or give each rank its own words.
_NOT_FOLLOWED = ("srun", "mpirun", "mpiexec", "mpirun_rsh", "pdsh", "ssh", "numactl")
#: gridctl sets these for each rank.
_OF_ONE_RANK = ("RANK", "LOCAL_RANK", "WORLD_SIZE", "CROSS_RANK", "MASTER_ADDR", "MASTER_PORT", HOOK)
_SETTINGS = ("ACCELERATE_", "FSDP_", "PARALLELISM_CONFIG_", "MEGATRON_LM_")


class Start(NamedTuple):
    """What a launcher would start on this node."""

    command: list[str]  #: of each rank
    environ: dict[str, str]
    options: list[str]  #: as torchrun would get them

    @property
    def settings(self) -> dict[str, str]:
        """The variables that change the training, so that a job with other values is another job."""
        return {name: value for name, value in self.environ.items() if name.startswith(_SETTINGS)}


def what_it_starts(command: Sequence[str], environ: Mapping[str, str], *, has_ranks: bool) -> Start | None:
    """Return what a launcher's line comes to; None if the command is one rank's.

    Args:
        command: The words after `--`.
        environ: This process's.
        has_ranks: The user has told gridctl the number of ranks, and so that a front end is one of them.
    """
    is_front_end = _is_front_end(command) and not has_ranks
    if not (command and (is_front_end or _is_followed(command))):
        return None
    start = Start(list(command), dict(environ), [])
    for _ in range(_CHAIN_MAX):
        before, start = start, _dry_run(start, last_word=command[-1])
        if not start.command:  # it trains in its own process
            if is_front_end and before.command == command:
                return None
            raise _not_followed(before.command, "itself")
        if (program := os.path.basename(start.command[0])) in _NOT_FOLLOWED:
            raise _not_followed(before.command, f"through {program}")
        if start.options or not _is_followed(start.command):
            break
    own = {name: value for name, value in start.environ.items() if name not in _OF_ONE_RANK}
    own |= {name: environ[name] for name in _OF_ONE_RANK if name in environ}
    return Start(start.command, own, start.options or _deepspeed_options(start.environ))


def _is_front_end(command: Sequence[str]) -> bool:
    head = tuple(os.path.basename(word) for word in command[:2])
    return head in _FRONT_ENDS and not any(word.startswith(_NO_SINGLE_TRAINING) for word in command)


def _is_followed(command: Sequence[str]) -> bool:
    if is_python(command[0]) and script_args(command)[:2] == ["-m", _DEEPSPEED_ON_NODE]:
        return True
    launcher = starts_launcher(list(command))
    return bool(launcher) and launcher[0] not in _NOT_FOLLOWED


def _not_followed(command: Sequence[str], how: str) -> UsageError:
    return UsageError(
        f"{_name_of(command)} would run the training {how}, where gridctl cannot follow: run the line on each"
        " node, with that node's rank (DeepSpeed: --no_ssh --node_rank N), and without binding cores"
    )


def _name_of(command: Sequence[str]) -> str:
    words = script_args(command) if is_python(command[0]) else []
    return words[1].partition(".")[0] if words[:1] == ["-m"] else os.path.basename(command[0])


def _dry_run(start: Start, *, last_word: str) -> Start:
    name = _name_of(start.command)
    with tempfile.TemporaryDirectory(prefix="gridctl-launcher-") as folder:
        answer = Path(folder, "answer.json")
        settings = json.dumps({"dry_run": [str(answer), last_word, name]})
        try:
            done = subprocess.run(
                start.command,
                env=with_site({**start.environ, HOOK: settings}),
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                text=True,
                errors="replace",
                timeout=_DRY_RUN_S,
                check=False,
            )
        except OSError as error:
            raise UsageError(f"cannot run {start.command[0][:200]!r}: {error.strerror}") from None
        except subprocess.TimeoutExpired:
            raise UsageError(f"{name} has started nothing within {_DRY_RUN_S:.0f} s: try it alone") from None
        if not answer.exists():
            why = done.stdout.strip().rpartition("\n")[2][:300]
            raise UsageError(f"{name} has ended with status {done.returncode}, and started nothing: {why}")
        found = json.loads(answer.read_text(encoding="utf-8"))
    return Start(found["command"], without_site(found["environ"]), found["options"])


def _deepspeed_options(environ: Mapping[str, str]) -> list[str]:
    """Return the sizes that DeepSpeed has told its first rank; none for a launcher of a single process."""
    if "LOCAL_SIZE" not in environ:
        return []
    options = [f"--nproc-per-node={environ['LOCAL_SIZE']}"]
    if environ.get("CROSS_SIZE", "1") != "1":
        names = {"nnodes": "CROSS_SIZE", "node-rank": "CROSS_RANK"}
        names |= {"master-addr": "MASTER_ADDR", "master-port": "MASTER_PORT"}
        options += [f"--{option}={environ[name]}" for option, name in names.items()]
    return options

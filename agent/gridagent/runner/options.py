"""The options of `gridagent exec` and `gridagent pod` for restarts. They travel as variables."""

import argparse
import shlex
import signal
from collections.abc import Mapping, MutableMapping
from dataclasses import dataclass

from msgspec.structs import replace

from gridagent.common import duration
from gridagent.errors import AgentError
from gridagent.inject.constants import RESUME_ARGS
from gridagent.wire.quorum import is_wanted
from gridagent.wire.runner import MAX_RESTARTS
from gridagent.wire.sizes import Sizes, parse_sizes

_HANG = "GRIDAGENT_HANG_TIMEOUT"
_SIGNAL = "GRIDAGENT_CHECKPOINT_SIGNAL"
_FOLDER = "GRIDAGENT_CHECKPOINT_DIR"
_WARM = "GRIDAGENT_KEEP_WARM"
_TEST = "GRIDAGENT_TEST_NODES"
_NODES = "GRIDAGENT_NNODES"
_ANY_SIZE = "GRIDAGENT_ANY_SIZE"
#: Fixed at the first start, since a launcher's own variables describe only the present size.
_RANKS_PER_NODE = "GRIDAGENT_RANKS_PER_NODE"
#: Option -> its variable, value and help.
_OPTIONS = {
    "--max-restarts": (MAX_RESTARTS, "N", "after a failure, start all ranks again, up to N times"),
    "--hang-timeout": (
        _HANG,
        "DURATION",
        "so long idle without progress is a hang (default: its collective timeout)",
    ),
    "--checkpoint-signal": (_SIGNAL, "SIGNAL", "makes the script save, before a planned restart"),
    "--checkpoint-dir": (_FOLDER, "FOLDER", "where the script saves (default: found out)"),
    "--resume-args": (RESUME_ARGS, "WORDS", "added to each later start; {checkpoint} is the script's newest"),
    "--keep-warm": (
        _WARM,
        "yes|no|auto",
        "keep a Python with the script's libraries imported; auto: if memory is plentiful (default: yes)",
    ),
    "--test-nodes": (_TEST, "yes|no", "have the job's nodes tested before its ranks start (default: no)"),
    "--nnodes": (_NODES, "MIN:MAX[:STEP]", "without a spare, go on with fewer nodes, and grow back"),
    "--any-size": (_ANY_SIZE, "yes|no", "also choose sizes that change the global batch (default: no)"),
}
VARIABLES = (*(variable for variable, _, _ in _OPTIONS.values()), _RANKS_PER_NODE)
#: In the words of --resume-args.
PLACEHOLDER = "{checkpoint}"
_EXAMPLE = "such as --resume-args '--resume {checkpoint}'"
_RESTARTS_MAX = 1_000_000
_HANG_S_MAX = 30 * 86_400


@dataclass(frozen=True)
class Options:
    """A job's options for restarts, which are the same on all its ranks."""

    restarts_max: int
    hang_s: float = 0.0
    checkpoint_signal: signal.Signals | None = None
    checkpoint_folder: str = ""
    keeps_warm: bool = True
    tests_nodes: bool = False
    resume_words: tuple[str, ...] = ()
    warms_if_free: bool = False  #: the warm Python must take nothing from the job


def add_options(parser: argparse.ArgumentParser) -> None:
    """Add the options, each stored under its variable's name."""
    group = parser.add_argument_group(
        "restarts", "Restart any command in place. It resumes from its own checkpoint, or from gridctl's."
    )
    for option, (variable, value, text) in _OPTIONS.items():
        group.add_argument(option, dest=variable, metavar=value, help=text)


def apply_options(arguments: argparse.Namespace, environ: MutableMapping[str, str]) -> Options | None:
    """Set the variables and return them as `read_options` does. Raises `AgentError`."""
    given = {o: name for o, (name, *_) in _OPTIONS.items() if getattr(arguments, name) is not None}
    for option, variable in given.items():
        environ[variable] = getattr(arguments, variable).strip()
        if not environ[variable]:
            raise AgentError(f"{option} is empty: give it {_OPTIONS[option][1]}, or omit it")
    options = read_options(environ)
    if given and options is None:
        raise AgentError(f"{next(iter(given))} has no effect without restarts: add `--max-restarts N`")
    if options and is_wanted(environ):
        raise AgentError("a job with quorum steps replaces its replicas as it trains: omit --max-restarts")
    return options


def read_options(environ: Mapping[str, str]) -> Options | None:
    """Read the options from the variables; None for a job without restarts. Raises `AgentError`."""
    if not (count := environ.get(MAX_RESTARTS)):
        return None
    if not (count.isascii() and count.isdecimal() and len(count) < 10 and int(count) <= _RESTARTS_MAX):
        raise AgentError(f"--max-restarts must be a whole number from 0 to {_RESTARTS_MAX}, not {count!a}")
    warms_if_free = environ.get(_WARM, "").lower() == "auto"
    keeps_warm = warms_if_free or _is_yes("--keep-warm", environ.get(_WARM, "yes"))
    tests_nodes = _is_yes("--test-nodes", environ.get(_TEST, "no"))
    read_sizes(environ)
    hang_s = _hang_s(environ[_HANG]) if _HANG in environ else 0.0
    asks = _signal(environ[_SIGNAL]) if _SIGNAL in environ else None
    words = resume_words(environ.get(RESUME_ARGS, ""))
    folder = environ.get(_FOLDER, "")
    return Options(int(count), hang_s, asks, folder, keeps_warm, tests_nodes, words, warms_if_free)


def read_sizes(environ: Mapping[str, str]) -> Sizes | None:
    """Return the job's range of sizes; None if its size never changes. Raises `AgentError`."""
    any_size = _is_yes("--any-size", environ.get(_ANY_SIZE, "no"))
    text = environ.get(_NODES, "")
    try:
        sizes = parse_sizes(text) if text and MAX_RESTARTS in environ else None
    except ValueError as error:
        raise AgentError(f"invalid --nnodes {text[:40]!a}: {error}") from None
    if sizes is None or not sizes.is_range:
        if any_size:
            raise AgentError("--any-size has no effect without a range: add `--nnodes MIN:MAX`")
        return None
    return replace(sizes, any_size=any_size, ranks_per_node=int(environ.get(_RANKS_PER_NODE, "1")))


def fix_sizes(environ: MutableMapping[str, str], ranks_per_node: int) -> None:
    """Check that the job starts at a size of its range, and note how many ranks make a node.

    Raises `AgentError`.
    """
    if _NODES not in environ:
        return
    environ[_RANKS_PER_NODE] = str(ranks_per_node)
    nodes, rest = divmod(int(environ["WORLD_SIZE"]), ranks_per_node)
    if rest or nodes not in parse_sizes(environ[_NODES]).node_counts:
        raise AgentError(
            f"the job starts {environ['WORLD_SIZE']} ranks, {ranks_per_node} on each node, which does not fit"
            f" --nnodes {environ[_NODES]}: start as many on each node, and make further nodes --spares"
        )


def resume_words(text: str) -> tuple[str, ...]:
    """Split the value of --resume-args as a shell would. Raises `AgentError`."""
    try:
        words = shlex.split(text)
    except ValueError as error:
        raise AgentError(f"--resume-args: {str(error).lower()}; give words {_EXAMPLE}") from None
    for word in words:
        if (
            word.lower().strip("{} ") in ("checkpoint", "ckpt", "path")
            and "{" in word
            and word != PLACEHOLDER
        ):
            raise AgentError(f"--resume-args: {word[:40]!a} is not replaced; write {PLACEHOLDER}")
    return tuple(words)


def _is_yes(option: str, text: str) -> bool:
    if text.lower() not in ("yes", "no"):
        raise AgentError(f"{option} must be yes or no, not {text.lower()!a}")
    return text.lower() == "yes"


def _hang_s(text: str) -> float:
    try:
        hang_s = float(duration.parse_s(text, "s"))
    except ValueError as error:
        raise AgentError(f"--hang-timeout: {error}") from None
    if not 1 <= hang_s <= _HANG_S_MAX:
        raise AgentError(f"--hang-timeout must be between 1 second and 30 days, not {text!a}")
    return hang_s


def _signal(text: str) -> signal.Signals:
    name = text.upper().removeprefix("SIG")
    found = next((s for s in signal.Signals if name in (s.name.removeprefix("SIG"), str(s.value))), None)
    if found is None or found in (signal.SIGKILL, signal.SIGSTOP):
        raise AgentError(f"--checkpoint-signal must be one that can be caught, such as USR1, not {text!a}")
    return found

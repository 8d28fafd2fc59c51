"""Read a command line as torchrun does: its spellings, its variables, and its options. Pure.

Each of torchrun's options is honoured, or refused with a reason. Functions raise `UsageError`.
"""

import re
import signal
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from gridctl.errors import UsageError

#: torchrun's options that take no value.
SWITCHES = ("--standalone", "--module", "--no-python", "--run-path", "--virtual-local-rank")
#: Those that `gridctl launch --help` lists among its own.
_LISTED = (
    *("--nnodes", "--nproc-per-node", "--rdzv-backend", "--rdzv-endpoint", "--rdzv-id", "--rdzv-conf"),
    *("--standalone", "--max-restarts", "--role", "--module", "--no-python", "--node-rank", "--master-addr"),
    *("--master-port", "--local-addr"),
)
#: The others, which become an `Extras`.
EXTRAS = (
    *("--log-dir", "--redirects", "--tee", "--local-ranks-filter", "--duplicate-stdout-filters"),
    *("--duplicate-stderr-filters", "--logs-specs", "--run-path", "--virtual-local-rank", "--numa-binding"),
    *("--shutdown-timeout", "--signals-to-handle", "--monitor-interval", "--start-method"),
    "--event-log-handler",
)
OPTIONS = (*_LISTED, *EXTRAS)
_SHORT = {"-m": "--module", "-r": "--redirects", "-t": "--tee"}
#: torchrun reads no variable for the first two. In a pod, PET_NNODES also counts the spares.
_WITHOUT_VARIABLE = ("--logs-specs", "--numa-binding", "--nnodes")
#: Option -> the values that gridctl can honour, and why it refuses any other. The first three need nothing:
#: each rank is a process of its own, its exit is seen at once, and the launcher's events are always printed.
_CHOICES = {
    "--start-method": (("spawn", "fork", "forkserver"), "give spawn, fork or forkserver"),
    "--event-log-handler": (("null", "console"), "gridctl's events go to its log and to --notify"),
    "--logs-specs": (("default",), "gridctl loads no plugins of torchrun. Use --log-dir and --tee"),
    "--numa-binding": (("node", "socket", "exclusive", "core-complex"), "give node, socket or exclusive"),
}
_STREAMS = re.compile(r"[0-3]|([0-9]{1,4}:[0-3],)*[0-9]{1,4}:[0-3]")
_UNCATCHABLE = (signal.SIGKILL, signal.SIGSTOP, signal.SIGCHLD)


@dataclass(frozen=True)
class Line:
    """A command line, in one spelling."""

    options: list[str]  #: for gridctl's own parser
    extras: dict[str, str]  #: one of `EXTRAS` -> its value
    command: list[str]


@dataclass(frozen=True, kw_only=True)
class Extras:
    """What torchrun's options ask of the ranks' output and of their processes."""

    log_dir: str = ""
    redirects: str = "0"
    tee: str = "0"
    shown_ranks: tuple[int, ...] = ()  #: the local ranks whose output is printed; (): all
    stdout_filters: list[str] = field(default_factory=list)
    stderr_filters: list[str] = field(default_factory=list)
    runs_path: bool = False
    has_virtual_local_rank: bool = False
    numa_binding: str = ""
    shutdown_s: int | None = None
    ending_signals: tuple[signal.Signals, ...] = ()


def read(words: Sequence[str], own: Mapping[str, bool], environ: Mapping[str, str]) -> Line:
    """Split a line. `own` has the names of gridctl's options, and whether each takes a value."""
    rest = list(words)
    given: list[tuple[str, str | None]] = []
    while rest and rest[0].startswith("-") and rest[0] not in ("-", "--"):
        name, value = _name_and_value(rest.pop(0), own)
        takes_value = name not in SWITCHES if name in OPTIONS else own.get(name, False)
        if takes_value and value is None:
            if not rest:
                raise UsageError(f"{name} needs a value")
            value = rest.pop(0)
        given.append((name, value))
    given[:0] = _from_variables(environ, {name for name, _ in given})
    return Line(
        options=[name if value is None else f"{name}={value}" for name, value in given if name not in EXTRAS],
        extras={name: value or "" for name, value in given if name in EXTRAS},
        command=rest[1:] if rest[:1] == ["--"] else rest,
    )


def _name_and_value(word: str, own: Mapping[str, bool]) -> tuple[str, str | None]:
    if word[:2] in _SHORT and (len(word) == 2 or word[:2] != "-m"):
        return _SHORT[word[:2]], word[2:].removeprefix("=") or None
    name, equals, value = word.partition("=")
    name = name.replace("_", "-")
    if name.startswith("--") and name not in own and name not in OPTIONS:
        matches = [option for option in OPTIONS if option.startswith(name)]
        if len(matches) > 1:
            raise UsageError(f"{name} could be {' or '.join(matches)}: write the whole name")
        name = matches[0] if matches else name
    return name, value if equals else None


def _from_variables(environ: Mapping[str, str], given: set[str]) -> list[tuple[str, str | None]]:
    found: list[tuple[str, str | None]] = []
    for name in OPTIONS:
        variable = "PET_" + name.removeprefix("--").replace("-", "_").upper()
        text = environ.get(variable, "").strip()
        if not text or name in given or name in _WITHOUT_VARIABLE:
            continue
        if name not in SWITCHES:
            found.append((name, text))
        elif text.lower() in ("1", "true", "yes", "on"):
            found.append((name, None))
        elif text.lower() not in ("0", "false", "no", "off"):
            raise UsageError(f"invalid {variable}={text[:40]!a}: give 0 or 1")
    return found


def extras_of(given: Mapping[str, str], environ: Mapping[str, str]) -> Extras:
    """Check the values of `Line.extras`."""
    for name, (choices, advice) in _CHOICES.items():
        if given.get(name, choices[0]) not in choices:
            raise UsageError(f"cannot honour {name} {given[name][:40]!a}: {advice}")
    for name in ("--redirects", "--tee"):
        if not _STREAMS.fullmatch(given.get(name, "0")):
            raise UsageError(
                f"invalid {name} {given[name][:40]!a}: give 1 for stdout, 2 for stderr, 3 for both, or"
                " LOCAL_RANK:NUMBER,..."
            )
    if not re.fullmatch(r"[0-9]*\.?[0-9]+(e-?[0-9]+)?", given.get("--monitor-interval", "1")):
        raise UsageError(f"invalid --monitor-interval {given['--monitor-interval'][:40]!a}: give seconds")
    shutdown = given.get("--shutdown-timeout") or environ.get("TORCH_ELASTIC_SHUTDOWN_TIMEOUT", "")
    shown = filter(None, given.get("--local-ranks-filter", "").split(","))
    return Extras(
        log_dir=given.get("--log-dir", ""),
        redirects=given.get("--redirects", "0"),
        tee=given.get("--tee", "0"),
        shown_ranks=tuple(_number("--local-ranks-filter", text) for text in shown),
        stdout_filters=_filters(given.get("--duplicate-stdout-filters")),
        stderr_filters=_filters(given.get("--duplicate-stderr-filters")),
        runs_path="--run-path" in given,
        has_virtual_local_rank="--virtual-local-rank" in given,
        numa_binding=given.get("--numa-binding", ""),
        shutdown_s=_number("--shutdown-timeout", shutdown) if shutdown else None,
        ending_signals=tuple(
            map(_signal, filter(str.strip, given.get("--signals-to-handle", "").split(",")))
        ),
    )


def streams_of(text: str, local_rank: int) -> int:
    """Return what a value of --redirects or --tee says for a rank: 1 for stdout, plus 2 for stderr."""
    if ":" not in text:
        return int(text)
    by_rank = {int(rank): int(streams) for rank, streams in (pair.split(":") for pair in text.split(","))}
    return by_rank.get(local_rank, 0)


def endpoint_of(text: str) -> tuple[str, int]:
    """Return the host and the port of HOST, HOST:PORT or [IPV6]:PORT. 0: no port is named."""
    text = text.strip()
    host, colon, port = text.rpartition(":")
    if not colon or text.endswith("]"):
        return text.strip("[]"), 0
    if not re.fullmatch("[0-9]{1,5}", port) or int(port) > 65535:
        raise UsageError(f"invalid --rdzv-endpoint {text[:100]!a}: write HOST:PORT, with a port up to 65535")
    return host.strip("[]"), int(port)


def _number(name: str, text: str) -> int:
    if not re.fullmatch("[0-9]{1,7}", text.strip()):
        raise UsageError(f"invalid {name} {text[:40]!a}: give a whole number")
    return int(text)


def _filters(text: str | None) -> list[str]:
    """Split at commas. Two commas stand for one within a filter."""
    return [] if text is None else [part.replace("\0", ",") for part in text.replace(",,", "\0").split(",")]


def _signal(name: str) -> signal.Signals:
    found = signal.Signals.__members__.get(name.strip())
    if found is None or found in _UNCATCHABLE:
        raise UsageError(f"invalid --signals-to-handle {name[:40]!a}: name signals such as SIGTERM,SIGUSR1")
    return found

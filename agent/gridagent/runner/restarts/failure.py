"""Find the error in a failed process's last output. Pure.

The controller classifies its lines. The patterns here only pick them, and give a first guess.
"""

import itertools
import re
import signal

from msgspec.structs import replace

from gridagent.common.log_lines import without_trace_lines
from gridagent.common.redact import redacted_text
from gridagent.job.status import EXIT_REQUEUE
from gridagent.wire.runner import Failure

_TEXT_CHARS_MAX = 300
_NEXT_LINES_MAX = 4
_CAUSES_MAX = 3
#: What torch, torchrun and mpirun put before each line of a rank, and terminal colours.
_PREFIX = re.compile(r"^(\[(rank|default)?[0-9,]+\](<std\w+>)?: ?)+|\x1b\[[0-9;]*[A-Za-z]", re.MULTILINE)
_TRACEBACK = re.compile(
    r"^(?P<ignored>Exception (?:ignored|in thread)[^\n]*\n)?[^\n]*Traceback \(most recent call last\):\n"
    r"(?P<frames>(?:[ \t][^\n]*\n)*+)(?P<error>[A-Za-z_][^\n]*)",
    re.MULTILINE,
)
_FRAME = re.compile(r'File "([^"\n]*)", line ([0-9]+)')
#: What `faulthandler` prints as a process crashes: the innermost frame first.
_CRASH = re.compile(r"^Fatal Python error: .*\n\s*Stack .*\n((?:  File .*\n)+)", re.MULTILINE)
_OF_AGENT = re.compile(r"/gridagent/(?:\w+/)*\w+\.py$")
#: These run the script or its trainer, and so are in every traceback.
_AROUND_SCRIPT = re.compile(
    r"/(?:gridagent_warm|inject/warm|programs/script|park|cli|__main__|framework_saves/(?:trainer|lightning))\.py$"
)
#: These stand in for Python's file functions, and pass their errors on to the script.
_STAND_IN = re.compile(
    r"/inject/(?:patching|files/(?:interception|guard|first_start|opened_files|renames|repeated_steps))\.py$"
)
_ADD_NO_ERRORS = tuple(
    f"/inject/files/{name}.py" for name in ("interception", "opened_files", "renames", "repeated_steps")
)
_STANDARD_LIBRARY = re.compile(r"/lib\w*/python3[\w.]*/(?!site-packages/|dist-packages/)|^<")
_OUT_OF_MEMORY = re.compile(
    r"MemoryError|out of memory|can't allocate memory|Cannot allocate memory|std::bad_alloc|ALLOC_FAILED"
)
#: A rank says this when another has failed.
_CONNECTION = re.compile(
    r"Dist(Backend|Network|Store)Error|CollectiveError|gloo/transport|Connection (closed|reset) by peer"
    r"|NCCL (error|communicator)|nccl(Remote|System)Error|Watchdog caught collective|Gloo connectFullMesh"
    r"|Timed out waiting [0-9]+ms|TCPStore"
)
#: The GPU has failed, and not the script.
_DEVICE = re.compile(
    r"uncorrectable (ECC|NVLink)|unspecified launch failure|busy or unavailable"
    r"|CUDA error: unknown|CUDA unknown error|no CUDA-capable device|No CUDA GPUs are available|GPU is lost"
)
#: Any other error of a kernel, such as an assertion, is this rank's own, even if NCCL's watchdog reports it.
_KERNEL = re.compile(r"(CUDA|HIP) error: (?!Invalid access of peer).*")
_LOGGED = re.compile(r"\[|[IWEF][0-9]{4} |[0-9]{4}-|wandb: |Exception ignored")
#: NCCL's message gives its cause some lines further down.
_NCCL_CAUSE = re.compile(r"^Last error:\n(.*)", re.MULTILINE)


def describe(status: int, output: str, t_unix_s: float, *, oom_killed: bool = False) -> Failure:
    """Return the failure of a process that ended with `status`, negative for a signal."""
    output = without_trace_lines(_PREFIX.sub("", output.replace("\r\n", "\n")))
    failure = _without_origin(status, output, t_unix_s, oom_killed=oom_killed)
    tracebacks = [found["frames"] for found in _TRACEBACK.finditer(output) if not found["ignored"]]
    if crash := _CRASH.search(output):
        files = [file for file, _ in reversed(_FRAME.findall(crash[1]))]
    else:
        files = [file for file, _ in _FRAME.findall(tracebacks[-1])] if failure.where else []
    files = [file for file in files if not _STANDARD_LIBRARY.search(file)]
    if files and files[-1].endswith(_ADD_NO_ERRORS):
        files = [file for file in files if not _STAND_IN.search(file)]
    return replace(
        failure,
        is_from_agent=bool(files and _OF_AGENT.search(files[-1]) and "warm.py" not in files[-1]),
        is_through_agent=any(_OF_AGENT.search(file) and not _AROUND_SCRIPT.search(file) for file in files),
    )


def is_from_outside(failure: Failure) -> bool:
    """Return whether the rank was killed or has lost a peer, so that nothing speaks against its script."""
    is_killed = failure.kind == "signal" and failure.status in (-signal.SIGKILL, 128 + signal.SIGKILL)
    return is_killed or failure.kind == "connection"


def _without_origin(status: int, output: str, t_unix_s: float, *, oom_killed: bool) -> Failure:
    number = -status if status < 0 else status - 128  # the latter from a shell
    by_signal = number in set(signal.Signals)
    how = f"killed by {signal.Signals(number).name}" if by_signal else f"exited with status {status}"
    if oom_killed:
        return Failure("out_of_memory", f"out of memory: {how}", status, t_unix_s)
    if by_signal and number != signal.SIGABRT:
        return Failure("signal", how, status, t_unix_s)
    if status == EXIT_REQUEUE:  # it has given up waiting for a peer
        return Failure("connection", how, status, t_unix_s)
    if tracebacks := [found for found in _TRACEBACK.finditer(output) if not found["ignored"]]:
        return _raised(output, tracebacks, status, t_unix_s)
    if by_signal and (aborted := _aborted(output, how, status, t_unix_s)):
        return aborted
    last = "" if by_signal else output.strip().rpartition("\n")[2]
    text = f"{how}; its last output: {_short(last)}" if last else how
    lines = [_short(last)] if last else []
    return Failure("signal" if by_signal else "status", text, status, t_unix_s, lines=lines)


def _raised(output: str, tracebacks: list[re.Match[str]], status: int, t_unix_s: float) -> Failure:
    error = tracebacks[-1]["error"]
    frames = _FRAME.findall(tracebacks[-1]["frames"])
    if "[Errno " in error:
        frames = [frame for frame in frames if not _STAND_IN.search(frame[0])] or frames
    where = _short(":".join(frames[-1])) if frames else ""
    cause = _NCCL_CAUSE.search(output, tracebacks[-1].end()) if "NCCL error" in error else None
    if cause and _kind(cause[1]) in ("out_of_memory", "device"):
        error = f"NCCL error: {cause[1]}"
    return Failure(
        _kind(error) or "exception", _short(error), status, t_unix_s, where, _lines(output, tracebacks)
    )


def _aborted(output: str, how: str, status: int, t_unix_s: float) -> Failure | None:
    """Return the failure of a process that aborted in C++, or None if its output shows no cause.

    Such an abort, like that of NCCL's watchdog, prints no traceback.
    """
    thrown = [line for line in output.splitlines() if "what():" in line]
    if not (said := [line for line in output.splitlines() if _kind(line) or _KERNEL.search(line)] or thrown):
        return None
    line = kernel[0] if (kernel := _KERNEL.search(said[-1])) else said[-1]
    text = f"{how}: {_short(line)}"
    lines = [_short((thrown or said)[-1])]
    return Failure(_kind(line) or "exception", text, status, t_unix_s, lines=lines)


def _lines(output: str, tracebacks: list[re.Match[str]]) -> list[str]:
    """Return `Failure.lines`: the last error, the lines that continue it, and the errors that caused it."""
    last = tracebacks[-1]
    following = output[last.end() :].splitlines()[1 : 1 + _NEXT_LINES_MAX]
    lines = [last["error"], *itertools.takewhile(_continues, following)]
    for cause, raised in reversed(list(itertools.pairwise(tracebacks))[-_CAUSES_MAX:]):
        if "above exception" not in output[cause.end() : raised.start()]:
            break
        lines.append(cause["error"])
    return list(map(_short, lines))


def _continues(line: str) -> bool:
    """Return whether a line continues an error's message.

    What a process logs while it exits, such as a tracker's complaint, is not part of its error.
    """
    return bool(line) and not _LOGGED.match(line)


def _kind(line: str) -> str:
    kinds = {"out_of_memory": _OUT_OF_MEMORY, "device": _DEVICE, "connection": _CONNECTION}
    return next((kind for kind, pattern in kinds.items() if pattern.search(line)), "")


def _short(text: str) -> str:
    text = "".join(c if c.isprintable() else " " for c in redacted_text(text[: 4 * _TEXT_CHARS_MAX])).strip()
    return text if len(text) <= _TEXT_CHARS_MAX else f"{text[: _TEXT_CHARS_MAX - 1]}…"

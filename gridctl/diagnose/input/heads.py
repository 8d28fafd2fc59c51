"""Find a message behind any head: the times, names, levels and tags that loggers and collectors add.

A head is a run of fields in any order. Prose and quotation marks are no fields, so what a person or a program
quotes stays quoted. The head ends where a label or a known message begins. A head that was found in this way
is also removed from the other lines that have it, such as stack frames and the rows of a table.
"""

import re
from functools import lru_cache

_MONTH = "(?:Jan|Feb|Mar|Apr|May|Jun|Jul|Aug|Sep|Oct|Nov|Dec)"
_CLOCK = r"[0-9]{1,2}:[0-9]{2}:[0-9]{2}(?:[.,][0-9]{1,9})?(?:Z|[+-][0-9]{2}:?[0-9]{2}| UTC| GMT| [AP]M)?"
TIME = (
    rf"(?:(?:Mon|Tue|Wed|Thu|Fri|Sat|Sun) )?"
    rf"(?:(?:[0-9]{{2,4}}[-/]){{1,2}}[0-9]{{2,4}}[T_ ]|{_MONTH} {{1,2}}[0-9]{{1,2}},? (?:[0-9]{{4}} )?)?"
    rf"{_CLOCK}"
)
#: What a system log puts after the time.
PROGRAM = r" (?P<syslog>[\w.-]{1,100}+) (?!kernel:|[0-9]+:)[\w./@-]{1,64}+(?:\[[0-9]{1,10}\])?:(?= |\n|$)"
_LEVEL = r"(?:CRITICAL|FATAL|ERROR|WARN(?:ING)?|INFO|DEBUG)\b"
_GROUP = r"\[[^\[\]\"\n]{1,120}+\]|\([^()\"\n]{1,120}+\)|<\w{1,20}+>|\{[^{}\"\n]{1,120}+\}"
_NUMBERED = r"[A-Za-z_./@=+-]{0,100}+[0-9][\w./@=+-]{0,200}+"
_NAME = (
    r"(?!kernel:)[\w./@=-]{1,100}+(?:(?=\[[0-9]{1,10}\]:|:|\t| {1,40}\|| - ))|[a-z_]{1,40}+\.[\w.]{1,100}+"
)
#: One field of any head, and one that a collector adds, but no program's logger.
FIELD = rf"(?>{TIME}(?:{PROGRAM})?|{_LEVEL}|{_GROUP}|{_NUMBERED}|{_NAME}|std(?:out|err)(?: [FP]\b)?|[-:|,>])"
COLLECTOR_FIELD = (
    rf"(?>{TIME}|{_GROUP}|(?!python|\S{{1,100}}\.(?:py|go|sh)\b){_NUMBERED}|[\w.-]{{1,100}}+ {{1,40}}\|"
    r"|std(?:out|err)(?: [FP]\b)?)"
)

_LABEL = (
    r"\[(?:rank|default) ?[0-9]+\]:|\[[\w.@,-]{1,160}\]<std(?:out|err)>:|\[pod/|\([\w.:<> ,=-]{0,110}pid="
)
#: Messages that only their own program begins like this.
_PRINTED = (
    r"(?![0-9]{1,2}:[0-9]{2}:[0-9]{2} )[\w.-]{1,255}+:[0-9]++:[0-9]++ ?\[.{0,300}?NCCL |NET/[A-Z]"
    r"|(?:[\w./]{1,200}+:[0-9]{1,6} )?NCCL WARN "
    r"|libfabric:|\[[EFWI][0-9]{0,4} [\w:. -]{0,40}[\w/]{1,80}\.[ch]pp:|[EFWI][0-9]{4} [0-9]{2}:[0-9]{2}:"
    r"|Traceback \(most recent|File \"[^\"\n]{1,500}\", line |Root Cause \(first|terminate called "
    r"|Fatal Python|(?:slurmstepd|srun): |[Cc]ulprit rank|Not all ranks joining"
    r"|\+-{20}|={5,20}NVSMI LOG|GPU [0-9]+: NVIDIA |CA '\w+'|Unable to determine the device handle"
    r"|NVIDIA-SMI has failed|Failed to initialize NVML|request to query NVSwitch"
)
_RAISED = r"(?!LustreError|LNetError)[A-Za-z_][\w.]{0,200}(?:Error|Exception): "
_KNOWN = rf"[ \t]{{0,12}}+(?:{_LABEL}|{_PRINTED}|{_RAISED})"
_HEAD = re.compile(
    rf"\n(?!{_KNOWN})(?P<head>(?:[ \t]{{0,40}}+{FIELD.replace('?P<syslog>', '')}){{1,24}}?)"
    rf"(?=[ \t]{{0,12}}+(?:{_LABEL}|{_PRINTED}|(?P<raised>{_RAISED})))(?!.{{0,200}}NVRM: )[ \t]?"
)
#: A key of a tool's output has none of these.
_NO_KEY = re.compile(rf"[0-9]|\w *[|\])]|{_LEVEL}")
_HANDLED = re.compile(r"(?i:warn|\binfo\b|\bdebug\b)")
_SEVERE = re.compile("ERROR|FATAL|CRITICAL")
#: The readers of system logs need these: a line's time and host, and the name of a daemon.
_OF_SYSTEM = re.compile(
    rf"^{_MONTH} [ 0-9]{{1,2}} {_CLOCK} \S+$|\b(?:systemd|kubelet|slurm[a-z]*d|nv-\w+|nvidia-[\w.-]+)[\[:]"
)
_REPEATABLE = re.compile(rf"{_CLOCK}|\w *\||[\[(][^\])]*[A-Za-z]|^[0-9]{{10}}")
_NOT_THE_KERNELS = r"(?!(?:\S+ )?(?:kernel|[\w./-]+\[[0-9]+\]): |.{0,200}NVRM: |\[ *[0-9]+\.[0-9]{6}\])"
_VARIABLE = re.compile(r"(?P<number>[^\W0-9]*+[0-9]\w*+)|(?P<gap> +)|\w+|.")
_HINTS = ("Traceback (", "NCCL WARN", "Error: ", "ProcessGroupNCCL")
_SHAPES_MAX = 32
_LARGE_SAMPLE_CHARS = 512


def without_heads(text: str, sample: str) -> str:
    """Remove the heads from a text that begins with a newline, if `sample` or its first errors have any."""
    if large := len(sample) < len(text):
        found = (at for hint in _HINTS if (at := text.find(hint)) >= 0)
        sample = sample[:_LARGE_SAMPLE_CHARS] + "".join(
            text[text.rfind("\n", 0, at) : at + 100][:1000] for at in found
        )
    heads = dict.fromkeys(match["head"] for match in _HEAD.finditer(sample) if _is_head(match))
    if not heads:
        return text
    shapes = dict.fromkeys(_shape(head) for head in heads if _REPEATABLE.search(head))
    repeated = _any_of(tuple(shapes)[:_SHAPES_MAX])
    if large:  # parsing each line is slow, and most logs have one head throughout
        bare, count = repeated.subn("\n", text)
        if 10 * count >= 9 * text.count("\n"):
            return bare
    return repeated.sub("\n", _HEAD.sub(lambda match: "\n" if _is_head(match) else match[0], text))


def _is_head(match: re.Match[str]) -> bool:
    head = match["head"]
    if match["raised"] and _HANDLED.search(head):  # the program has caught it
        return False
    return bool(_NO_KEY.search(head)) and not _OF_SYSTEM.search(head)


def _shape(head: str) -> str:
    """Return a pattern for the heads that differ from this one only in their numbers."""
    shape = _VARIABLE.sub(
        lambda part: (
            r"[^\W0-9]*+[0-9]\w*+" if part["number"] else " ++" if part["gap"] else re.escape(part[0])
        ),
        head,
    )
    # The level of an unknown error must stay with it.
    return rf"{shape}(?=  )" if _SEVERE.search(head) else shape


@lru_cache(maxsize=64)
def _any_of(shapes: tuple[str, ...]) -> re.Pattern[str]:
    longest_first = "|".join(sorted(shapes, key=len, reverse=True)) or "(?!)"
    return re.compile(rf"\n(?:{longest_first})(?:[ \t]|(?<=[:\]])(?![ \t])|(?=\n)){_NOT_THE_KERNELS}")

"""Recognise what launchers and collectors put before a line, or above the lines of a host."""

import re
from collections import Counter
from functools import lru_cache

import msgspec

from gridctl.diagnose.input.heads import FIELD, TIME

#: Devices, drivers and programs that begin a line like a host name does.
_NOT_A_HOST = (
    r"(?:nvme|eth|en[opsx]|ib|ibp|ibs|bond|br|veth|docker|cni|virbr|tun|tap|wl|loop|md|dm|nbd|sd[a-z]+|vd[a-z]+"
    r"|ata|usb|i2c|scsi|cxi|hsn|hfi|efa|rdmap|mlx|ext|jbd|x|python|pip|sha|md|crc|fp|bf|int|beta|ipv|tcp|udp"
    r"|nvidia-nvswitch|nvswitch|nvidia|rank|cpu|mc|port|core|pci|acpi|perf|tpm|rtc)-?[0-9][\w.-]{0,16}"
    r"|nvidia-[a-z-]+|kernel|slurm\w*|srun|sbatch|salloc|error|warning|info|fatal|note|usage|bash|sh|ssh|sudo"
    r"|pdsh|clush|wandb|amdgpu|nfs|mce|audit|pcieport|pciehp|libfabric|state|rate|infiniband|node|link|name"
)
_NOT_HOST = re.compile(rf"(?i:{_NOT_A_HOST})|(?i:psu|fan|dimm|cpu)_.*|[A-Z][A-Za-z]{{0,6}}[0-9]")
#: "name: " of pdsh, clush and DeepSpeed. Whether the name is a host is decided from all lines (`hosts_in`).
_NAMED = re.compile(r"\n([a-zA-Z0-9][a-zA-Z0-9._-]{1,100}+):(?: |(?=\n))")
_NUMBERED_NAME = re.compile(r"[a-zA-Z][^0-9]*[0-9].*|[0-9]{1,3}(?:\.[0-9]{1,3}){3}")

_FILE = r"(?:/var/log/[\w./@+-]{1,200}?|[\w./@+-]{1,200}?\.(?:log|out|err|txt)(?:\.[0-9]{1,3})?(?:\.gz)?)"
_ISO = r"[0-9]{4}-[0-9]{2}-[0-9]{2}T[0-9]{2}:[0-9]{2}:[0-9]{2}"
#: The prefixes that are recognised by their shape alone. Group names are fields of `Origin`.
_LABEL = (
    r"\[(?:rank|default) ?(?P<rank>[0-9]{1,7})\]: ?"  # torch, and torchrun --tee
    r"| {0,5}(?P<task>[0-9]{1,6}):(?: (?![\w.@-]{1,32}: (?:<|node_type))|(?=\n))"  # srun -l; not ip or rdma
    # mpirun --tag-output, and Horovod
    r"|\[(?:(?:[\w.-]{1,150}@)?[0-9]{1,6},)?(?P<mpi>[0-9]{1,7})\]<std(?:out|err)>:(?: (?=\S))?"
    r"|\[[0-9]{1,6}\](?::| (?=\[rank))"  # torchrun --tee without a role, and mpiexec -prepend-rank
    r"|\[pod/(?P<pod>[\w.-]{1,253})(?:/[\w.-]{1,63})?\] "  # kubectl logs --prefix
    r"|\((?:raylet|(?:[\w.:()<>-]{1,100}(?:, rank=[0-9]{1,6},| rank=(?P<worker>[0-9]{1,7})|,)? )?"
    r"(?:[TDPE]P[0-9]{1,5} ){0,4}pid=[0-9]{1,10})"  # Ray, vLLM and SkyPilot, whose rank is a node's
    r"(?:, ip=(?P<ip>[\w.:-]{1,64}))?\) ?"
    # containerd, and kubectl logs --timestamps
    rf"|(?P<stamp>{_ISO}(?:\.[0-9]{{1,9}})?(?:Z|[+-][0-9:]{{5}})(?= std(?:out|err) [FP] )"
    rf"|{_ISO}\.[0-9]{{7,9}}Z"
    r"(?! \S+ (?![0-9]+:)[\w./-]+(?:\[[0-9]+\])?: ))(?: std(?:out|err) [FP])? "
    r"|[1-9][0-9]{0,8}(?::(?![0-9a-fA-F]{2}[:.]|[0-9]{1,3}\b| )|-(?=[ \t\[]))"  # grep -n
    r"|> "  # a quotation in mail or Markdown
)
_GREP = rf"(?P<file>{_FILE})(?::(?:[0-9]{{1,9}}:(?![0-9]{{2}}:))?|-(?:[0-9]{{1,9}}-)?(?=[ \t\[A-Z]))"
_ANY = re.compile(f"{_LABEL}|{_GREP}")
_FIELD = re.compile(FIELD)
_TIME = re.compile(TIME)
_RANK = re.compile(r"(?i:\brank)[ =:_]?([0-9]{1,7})\b")
#: The ranks of SGLang and vLLM within each kind of parallelism.
_PARALLEL = re.compile(r"(?<![A-Za-z0-9-])([TDP])P([0-9]{1,5})(?![A-Za-z0-9.-])")
_WORD = re.compile(r"\[?(?:(?:host|node|pod)=)?(?P<name>[a-zA-Z0-9][a-zA-Z0-9._-]{1,100})\]?")
_NOT_NAME = re.compile(r".*\.(?:py|go|sh|cc|cpp)|(?i:critical|warn|debug|std(?:out|err)|root|[tdpe]p[0-9]+)")
_NESTED_MAX = 4
_PASTE_CHARS_MAX = 200_000


def _unnamed(pattern: str) -> str:
    return re.sub(r"\(\?P<\w+>", "(?:", pattern)


# They begin with a newline, not with ^, because the search for a literal is several times as fast.
_LABEL_START = r"(?=[0-9(>]|\[[rdpm]|\[[0-9]++[,\]]| ++[0-9])"  # rules out most lines at once
_LABELS = re.compile(rf"\n{_LABEL_START}(?:{_unnamed(_LABEL)}){{1,{_NESTED_MAX}}}+")
_FILES = re.compile(rf"\n{_unnamed(_GREP)}")
_FILE_HINT = re.compile(r"\.(?:log|out|err|txt)[.:-]|/var/log/")
#: The header of dshbak and clush -b, of head and tail, of Ansible, and of pssh -i.
BANNER = re.compile(
    r"^-{15,16}\n([\w.,\[\]-]{1,500})(?: \([0-9]{1,6}\))?\n-{15,16}$|^==> (\S{1,200}) <==$"
    r"|^([\w.-]{1,100}) \| (?:CHANGED|SUCCESS|FAILED) \| rc=[0-9]{1,3} >>$"
    r"|^\[[0-9]{1,6}\] [0-9:]{8} \[SUCCESS\] ([\w.@-]{1,100})$",
    re.MULTILINE,
)
BANNER_HINTS = ("\n" + "-" * 15 + "\n", "\n" + "-" * 16 + "\n", "\n==> ", " | rc=", " [SUCCESS] ")


class Origin(msgspec.Struct, frozen=True, gc=False):
    """Who printed a line, as far as its prefixes say."""

    host: str = ""  #: a host name, else a pod, an address, or the file that grep names
    rank: int | None = None  #: from torch, torchrun or mpirun
    task: int | None = None  #: from `srun -l`: a rank, or a node if each task is a torchrun
    stamp: str = ""  #: the time at which a logger or a container engine received the line


NO_ORIGIN = Origin()


def hosts_in(text: str, known: frozenset[str]) -> frozenset[str]:
    """Return the names before lines that are hosts. `text` begins with a newline; `known` were hosts earlier.

    A setting such as "lr0: 0.1" looks alike, so a name counts only if it is frequent, or if such names are.
    """
    counts = Counter(_NAMED.findall(text))
    names = {name: count for name, count in counts.items() if not _NOT_HOST.fullmatch(name)}
    if not names:
        return frozenset()
    # Keys and drivers have capitals and underscores more often than hosts do.
    unusual = {name: names.pop(name) for name in list(names) if name[0].isupper() or "_" in name}
    unusual = {name: count for name, count in unusual.items() if count > 1 and _NUMBERED_NAME.fullmatch(name)}
    numbered = {name: count for name, count in names.items() if _NUMBERED_NAME.fullmatch(name)}
    lines = text.count("\n") - text.count("\n\n") - text.endswith("\n")
    found = {name for name, count in numbered.items() if count >= 4 or 3 * sum(numbered.values()) >= lines}
    if sum(names.values()) >= 0.9 * lines:  # also "master: ", where nearly every line has a name
        found.update(name for name, count in names.items() if count >= 3 and not name.isdecimal())
    if sum(unusual.values()) + sum(numbered.values()) >= 0.9 * lines:
        found.update(unusual)
    return frozenset(found.union(known.intersection(names)))


def sample_of(text: str) -> str:
    """Return the text in which to look for rare prefixes: all of a paste, the beginning of a log's chunk."""
    return text if len(text) < _PASTE_CHARS_MAX else text[:4096]


def without_files(text: str) -> str:
    """Remove grep's file names from the lines of a text that begins with a newline."""
    return _FILES.sub("\n", text) if _FILE_HINT.search(sample_of(text)) else text


def without_labels(text: str) -> str:
    """Remove the prefixes that have a shape of their own from a text that begins with a newline."""
    return _LABELS.sub("\n", text)


def without_hosts(text: str, hosts: frozenset[str]) -> str:
    """Remove these host names from the lines of a text that begins with a newline."""
    return _NAMED.sub(lambda match: "\n" if match[1] in hosts else match[0], text)


def _said_by(field: re.Match[str]) -> dict[str, str]:
    """Return what a field of a head says about the origin of its line."""
    text, follows = field[0], field.string[field.end() :]
    if _TIME.search(text):
        return {"stamp": text, **({"host": field["syslog"]} if field["syslog"] else {})}
    if rank := _RANK.search(text):
        return {"mpi": rank[1]}  # torch's own label counts before it
    word = _WORD.fullmatch(text)
    if not word or _NOT_HOST.fullmatch(word["name"]) or _NOT_NAME.fullmatch(word["name"]):
        return {}
    numbered = _NUMBERED_NAME.fullmatch(word["name"])
    if text[0] != "[" and follows.startswith((": ", ":\n")) and (numbered or not _TIME.search(field.string)):
        return {"host": word["name"]}
    return {"name": word["name"]} if numbered and not follows.startswith("[") else {}


@lru_cache(maxsize=4096)
def origin_of(prefix: str, host: str = "") -> Origin:
    """Parse the text that was removed from the start of a line. `host` is that of the banner above it."""
    found: dict[str, str] = {}
    at, text = 0, f"{prefix}\n"
    while at < len(prefix):
        if match := _ANY.match(text, at):
            found |= {name: value for name, value in match.groupdict().items() if value}
        elif match := _FIELD.match(text, at):
            found = _said_by(match) | found
        at = match.end() if match else at + 1
    rank, task = found.get("rank") or found.get("mpi") or found.get("worker"), found.get("task")
    if rank is None and [kind for kind, _ in _PARALLEL.findall(prefix)] == ["T"]:  # else it is within a group
        rank = _PARALLEL.findall(prefix)[0][1]
    return Origin(
        host=found.get("host")
        or found.get("pod")
        or found.get("ip")
        or host
        or found.get("name")
        or found.get("file", ""),
        rank=None if rank is None else int(rank),
        task=None if task is None else int(task),
        stamp=found.get("stamp", ""),
    )

"""Find a driver's message behind a wrapper that was edited, cut or decorated when it was pasted.

Only collectors' fields and the kernel's own tags may precede it: what a program quotes is not its word.
"""

import re

import msgspec

from gridagent.common.signals.lines import KernelLine, unwrap
from gridctl.diagnose.input.heads import COLLECTOR_FIELD
from gridctl.diagnose.input.prefixes import origin_of

_WORDS = (
    r"Mon|Tue|Wed|Thu|Fri|Sat|Sun|Jan|Feb|Mar|Apr|May|Jun|Jul|Aug|Sep|Oct|Nov|Dec|UTC|GMT|[AP]M|[TZ]"
    r"|kernel|kern|emerg|alert|crit|err|warning|warn|notice|info"
)
_PASTED = re.compile(
    rf"(?>(?<!\S)[a-zA-Z][\w.-]{{0,63}}+ (?=kernel: )|{COLLECTOR_FIELD}|[-0-9 \t`*.,:/+|\[\]<>]|{_WORDS})"
    r"{0,120}?"
    r"(?=NVRM: |nvidia-nvswitch|(?:mlx5_core|amdgpu|pcieport|nvidia) [0-9a-f]{4}|nvme nvme|EDAC |mce: "
    r"|(?:NMI )?watchdog: |\[Hardware Error\]|infiniband \w+: |efa [0-9a-f]{4}|nfs: server "
    r"|Lustre(?:Error)?: |(?:Memory cgroup o|O)ut of memory: |INFO: task |Kernel panic)"
)
_HOST = re.compile(r"(?<!\S)(?!kern\.)([a-zA-Z][\w.-]{0,63}) kernel: ")
_UPTIME = re.compile(r"(?<![:0-9])([0-9]{1,10}\.[0-9]{6})\]")


def unwrap_pasted(line: str) -> KernelLine:
    """Split a log line like `unwrap`, also if its wrapper is none that a tool prints."""
    record = unwrap(line)
    if record.host.endswith(":"):  # a time before pdsh's prefix looks like a system log
        record = KernelLine(message=line.rstrip(), t_unix_s=record.t_unix_s)
    match = _PASTED.match(record.message) if record.kernel and not record.program else None
    if match is None or not match[0]:
        return record
    uptime, host = _UPTIME.search(match[0]), _HOST.search(match[0])
    return msgspec.structs.replace(
        record,
        message=record.message[match.end() :].rstrip("`*"),
        host=record.host or (host[1] if host else origin_of(match[0]).host),
        uptime_s=float(uptime[1]) if uptime else record.uptime_s,
    )

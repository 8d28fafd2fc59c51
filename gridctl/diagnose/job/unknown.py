"""Judge the lines of a job's log that no rule knows.

A failure is printed with much around it: stack frames, advice, the launcher's summary. Of all that, only the
line that says what went wrong is worth reporting. Warnings are not, except NCCL's, which are its errors.
"""

import re
from typing import Literal

from gridctl.diagnose.input.fields import bare
from gridctl.diagnose.input.pieces import Line
from gridctl.diagnose.job.decorations import without_bar
from gridctl.diagnose.job.messages import SOURCE_CODE, message_in

_CHARS_MAX = 2000
_EXCEPTION = re.compile(
    r"(?:[\w.]{0,200}(?:Error|Exception)|[\w.]{1,200}Error\(\w{1,80}\))(?::(?: |$)|\s*$)|what\(\): "
    r"|.{0,300}\bAssertion [`'].{1,400}' failed|.{0,300}\bAssertion `.{1,400}` failed"
)
#: An exception whose name does not end in Error.
OTHER_EXCEPTION = re.compile(
    r"(?:[a-z_][\w.]{0,200}\.[A-Z]\w{1,80}|Stop(?:Async)?Iteration)(?<!Warning)(?:: [A-Za-z'\"(<\[]|\s*$)"
)
#: What a logger puts before each line of a traceback.
_LOGGER = re.compile(r"^(?:(?:ERROR|[EF][0-9]{4}) [^\]]{1,200}\]|.{0,60}\bERROR\b[ \]:|-]{1,5}) *")
_LOG = re.compile(
    r"NCCL (?:INFO|WARN) |^NET/(?:IB|OFI)|^libfabric:|^MPICH ERROR |Traceback \(most recent"
    r"|^ *File \".{1,500}\", line [0-9]"
    r"|^\[?[IWEF][0-9]{0,4} (?:[0-9:.]{8,18} +(?:[0-9]{1,20} )?)?[\w./-]{1,200}:[0-9]{1,6}\]"  # glog
    r"|\b(?:INFO|WARNING|ERROR|DEBUG)(?::[\w.]{1,80}:|\]| - )"
    r"|:[0-9]{2}(?:[.,][0-9]{1,9})?\]? (?:[-|] )?(?:INFO|WARNING|ERROR|DEBUG) "
    r"|^(?:slurmstepd(?:-[\w.-]{1,100})?|srun|salloc|sbatch): |\b[A-Z][a-z]{3,15}Warning: "
    r"|^\[[0-9]{4}-[0-9]{2}-[0-9]{2}T[0-9:]{8}\.[0-9]{3}\] "  # Slurm's daemons
    r"|^[0-9]{4}/[0-9]{2}/[0-9]{2} [0-9:]{8} |Root Cause \(first observed|[0-9]%\|.{0,200}\| *[0-9]+/[0-9]"
    r"|(?i:\b(?:step|iter|iteration|epoch)\b.{0,400}loss|'loss': )"
)
_LEVEL = re.compile(
    r"\b(?:ERROR|FATAL|CRITICAL)\b|^\[?[EF][0-9]{0,4} [0-9A-Za-z]"
    r"|^(?:[0-9:. -]{20,30}: )[EF] |\[[^\]]{20,30} [EFC] "
    r"|(?:^|[\s\[(:])(?:[Ee]rror|[Ff]atal)(?:\]|:(?! *[-+]?[0-9.]+(?:e-?[0-9]+)?\s*(?:[,|%]|$))|!)"
    r"|\w(?:Error|Exception)(?::|\(.{1,80}\):)|NCCL WARN|^libfabric:.{0,200}<warn>.{0,200}(?:err|fail)"
    r"|level=(?:error|fatal)|^panic: |core dumped|^(?:Killed|Aborted|Terminated|Bus error)\b|\bXid\b"
    r"|double free or corruption|: invalid pointer|Memory access fault by GPU|HW Exception|GPU Hang"
    r"|Test (?:NCCL|CUDA) failure|\bFAILED\b|Traceback \(most recent call last\): *\S|cxil_\w{1,30}: "
)
#: Without a level, only words of failure next to a part of the machine count.
_FAILURE = re.compile(
    r"\b(?:fail(?:ed|ure|s)|errors?|lost|fallen|unreachable|unhealthy|timed out|corrupt\w*|died|uncorrectable"
    r"|not responding|unable to|cannot)\b(?![\"']?(?:\w{0,20}[:=] ?|: +)(?:[0-9]|False|None))",
    re.IGNORECASE,
)
_PART = re.compile(
    r"\b(?:GPU|CUDA|Cuda|NCCL|NVML|NVLink|ECC|HIP|PCIe|RDMA|InfiniBand|mlx5\w*|EFA|UCX|[Nn]ode|[Rr]ank|NIC"
    r"|[Cc]heckpoint|[Dd]evice|[Ww]orker|[Cc]onnection)s?\b"
)
_HARMLESS = re.compile(
    r"\b(?:INFO|DEBUG|TRACE)\b|\w{0,40}Warning: |\bWARNING\b|^\[?[IW][0-9]{0,4} [0-9A-Za-z]|\b[Ww]arning[:\]]"
)
_HARMLESS_ERRORS = re.compile(
    r"Unable to register cu\w{2,6} factory|Failed to open libibverbs|Could not find: libnccl-|NET/Plugin"
    r"|Got (?:[\w-]{1,12} ){0,3}event ?: ?(?:client rereg|GID|LID|P_?[Kk]ey|SM change|communication est)"
    r"|^\s*\w{1,80}(?: ?\.{3,}| ?=) ?\S*$"  # a setting
)
#: What is printed around an error, or while a failed job is taken down.
_AFTERMATH = re.compile(
    r"Traceback \(most recent call last\)|^\s*frame #|^Exception raised from |^\s*\^+\s*$|^Last error:"
    r"|During handling of the above|The above exception was|^Original Traceback|^Exception ignored in"
    r"|terminate called |CUDA kernel errors might be|For debugging consider|Compile with `?TORCH_USE"
    r"|^Search for"
    r"|Some NCCL operations have failed|To avoid data inconsistency|Stack trace of the failed collective"
    r"|ProcessGroupNCCL\.cpp:[0-9]+\].{0,200}(?:[Dd]ump|First PG on this rank|[Aa]bort|PG status)"
    r"|\[Service thread\]|\[Proxy (?:Service|Progress)|Attempt to use communicator|commReclaim|abort flag"
    r"|Socket recv failed while polling"
    r"|^\S{1,300} FAILED\s*$|^\s*(?:error_file|traceback|exitcode) *: |^Failures:|NO_OTHER_FAILURES"
    r"|Sending process [0-9]+ closing signal|Killing subprocess|Unable to shutdown process"
    r"|Error waiting on exit"
    r"|Caught \w{1,60} in (?:DataLoader|replica|pin)"
    r"|srun: (?:Job step aborted|Terminating|Force Term|got SIGCONT|forcing job)"
    r"|srun: error: Timed out waiting for job|Failed to send MESSAGE_TASK_EXIT"
    r"|ProcessRaisedException: *$|RayTaskError\(\w{1,80}\): .{0,10}ray::|Error executing job with overrides"
    r"|^ \.\. \S{1,255} pid [0-9]+: Test failure"
    r"|^Aborted|^Terminated|queue\.Empty|Refer to the documentation on how to address"
    r"|Primary job +terminated normally|a non-zero exit code\. Per user|unexpected pos [0-9]+ vs"
)
_ROUTINE = re.compile(
    r"\b(?:INFO|DEBUG|TRACE)\b|^\[?I[0-9]{0,4} |(?:Future|Deprecation|User)Warning: |[0-9]%\||OMP_NUM_THREADS"
    r"|(?i:\b(?:step|iter|iteration|epoch)\b.{0,400}loss|'loss': )"
    r"|^(?:srun|salloc): job [0-9]+ (?:queued|has)"
)
_STALLED = re.compile(
    r"(?i)\b(?:hang\w*|hung|stuck|stall\w*|retrying|straggler|abort\w*"
    r"|killed|overflow|dead|(?:nan|inf)(?! iter))\b"
)
_TAKING_DOWN = re.compile(
    r"srun: (?:Job step aborted|Terminating|Force Term|got SIGCONT|forcing job)|closing signal SIGTERM"
    r"|Failed to send MESSAGE_TASK_EXIT"
)
#: Exceptions that the death of a peer causes, and those that a broken device may.
_BY_PEER = re.compile(
    r"NCCL|nccl[A-Z]|[Gg]loo|c10d|torch\.distributed\.Dist|Rendezvous|ConnectionReset"
    r"|Broken ?[Pp]ipe|^EOFError|Connection (?:closed|reset) by peer|TCPStore|CollectiveError"
    r"|Actor(?:Died|Unavail)|RayActor|NodeDied|Horovod|UNAVAILABLE|DEADLINE_EXCEEDED|Watchdog"
)
#: Exceptions with which a supervisor reports that another process failed.
RELAYED = re.compile(
    r"ActorDiedError|RayActorError|WorkerCrashedError|EngineDeadError|BrokenProcessPool"
    r"|exception in a background process|[Ss]ee (?:the )?(?:stack trace|root cause)(?: \(?above| for)"
)
_BY_DEVICE = re.compile(
    r"(?:CUDA|HIP|cuDNN)\b.{0,20}error|CUDA_ERROR|CUBLAS_|NVML|\bECC\b|Input/output error"
)


def is_log_line(line: Line) -> bool:
    """Return whether a line shows that its input is a job's log."""
    head = line[:_CHARS_MAX]
    if line.origin.rank is not None or _LOG.search(head):
        return True
    return bool(_EXCEPTION.match(head) and head.find("Error: ") > 0) or message_in(head) is not None


def is_routine(line: Line) -> bool:
    """Return whether a line of a job's log is progress, a notice, or Slurm taking the job down."""
    head = line[:_CHARS_MAX]
    if _HARMLESS_ERRORS.search(head) or _TAKING_DOWN.search(head):
        return True
    return bool(_ROUTINE.search(head)) and not (_FAILURE.search(head) or _STALLED.search(head))


def sounds_like_fault(line: Line) -> bool:
    """Return whether a line of a job's log reports an error."""
    head = line[:_CHARS_MAX]
    if _AFTERMATH.search(head) or _HARMLESS_ERRORS.search(head):
        return False
    if _EXCEPTION.match(bare(head)) or OTHER_EXCEPTION.match(head):
        return True
    if SOURCE_CODE.match(head):
        return False
    level, harmless = _LEVEL.search(head), _HARMLESS.search(head)
    if harmless and not (level and level.start() < harmless.start()):
        return False
    return bool(level or (_FAILURE.search(head) and _PART.search(head)))


def origin_of_exception(line: str) -> Literal["program", "peer", "device"] | None:
    """Return where the exception or failed assertion in a line may come from; None if it has none."""
    head = _LOGGER.sub("", without_bar(line[:_CHARS_MAX]), 1)
    if head.startswith(("LustreError:", "LNetError:")):  # the kernel's
        return None
    if not (_EXCEPTION.match(head) or OTHER_EXCEPTION.match(head)) or _AFTERMATH.search(head):
        return None
    if _BY_PEER.search(head) or RELAYED.search(head):
        return "peer"
    return "device" if _BY_DEVICE.search(head) else "program"

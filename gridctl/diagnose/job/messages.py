"""The messages with which jobs end, and the rule that each stands for.

Frameworks wrap these messages in their own prefixes, so they count anywhere in a line, but not in the source
code that a traceback quotes.
"""

import re
from functools import lru_cache

from gridctl.diagnose.input.prefilter import form_of
from gridctl.diagnose.input.text import sought

#: Not a rule: the group `how` of the pattern has a signal or an exit code, which decides.
_EXIT = "exit"
_SLURM = r"(?:error|fatal): |slurm_load_\w+"
#: The C library's texts for errors count in any exception and behind any path, but not in a mere warning.
_RAISED = (
    r"^(?!.*(?:\b(?:INFO|DEBUG|WARN(?:ING)?)\b|Warning: | kernel: |OFI|inotify))(?!\[ *[0-9]+\.[0-9]+\])"
)
_OF_FILE = rf"{_RAISED}.*(?:(?:^|[ '\"(=])\.?/[\w.-]+/|\(os error |(?i:\b(?:file|directory)\b)|: write error)"
_OF_LOADER = rf"{_RAISED}(?:\s*(?:[\w.]+Error: |Could not load library )|\S+: symbol lookup error: )"
_OF_CACHE = rf"{_RAISED}.*Error: .*(?:triton[/_-]?cache|/torchinductor_)[^/ ]*/\w"
#: A verbs call that any library was refused for its limits or arguments. An adapter that fails gives others.
_VERB = r"ibv_(?:cmd_|exp_)?(?:reg_\w+|create_[cq]\w+|alloc_pd|modify_qp)\b"
_REFUSED = (
    rf"^(?!.*\b(?:INFO|DEBUG)\b).*(?:status: (?:12|14|22) {_VERB}"
    rf"|{_VERB}.{{0,200}}(?:Cannot allocate memory|Bad address|Invalid argument|with (?:12|14|22)\b))"
)
#: Rule -> (words of the line, a pattern that it must match as well). The first match wins.
_MESSAGES: dict[str, tuple[tuple[str, str], ...]] = {
    "job.shared-memory": (
        ("insufficient shared memory", ""),
        ("out of shared memory", "DataLoader|dataloader"),
        ("/dev/shm/nccl-", r"failed to extend|No space left|Error while creating"),
        ("creating shared memory segment", "Error while"),
        ("posix_fallocate failed", "NCCL|No space left"),
        ("unable to write to file </torch_", ""),
        ("unable to allocate shared memory", ""),
        ("No space left on device", r"/dev/shm|</torch_|/psm_|shared memory|\bshm"),
    ),
    "job.gpu-memory": (
        (
            "out of memory",
            r"(?:CUDA|HIP|XPU) out of memory(?:\.|\s*$)"
            r"|Allocator \(GPU\w*\) ran out of memory(?!.*not a failure)"
            r"|(?i:cuda|hip) (?:\w{1,10} )?(?i:error|failure)[^\n]{0,40}out of memory"
            r"|(?:Error|cudaMalloc\w{0,10} failed:?) (?:2: )?out of memory|NCCL WARN .{0,80}'out of memory'",
        ),
        ("OutOfMemoryError", r"(?:torch|cupy)\.(?:cuda\.)?(?:memory\.)?OutOfMemoryError: "),
        ("_ERROR_OUT_OF_MEMORY", r"(?:CUDA|HIP)_ERROR"),
        ("ErrorOutOfMemory", "hipError"),
        ("cudaErrorMemoryAllocation", r"^(?!Search for)"),
        ("_STATUS_ALLOC_FAILED", r"(?:CU|HIP)[A-Z]{2,8}_STATUS"),
        ("Failed to CUDA ", r"Failed to CUDA (?:calloc|malloc)"),
        ("RESOURCE_EXHAUSTED", r"Out of memory|[Ff]ailed to allocate|OOM when"),
        ("OOM when allocating tensor", ""),
    ),
    "job.host-memory": (
        (" OOM failure", "_job_complete: "),
        ("due to the node running low on memory", ""),
        ("killed due to memory pressure", r"^(?!.*\b0 Workers \(tasks).*?(?:IP: (?P<host>[0-9.]{7,15})|$)"),
        ("Memory on the node (IP", r"\(IP: (?P<host>[\w.:-]{1,64}),.*exceeds the memory usage threshold"),
        ("RayOutOfMemoryError", r"More than [0-9.]{1,6}% of the memory on node (?P<host>[\w.-]{1,100})"),
        ("DefaultCPUAllocator: ", r"can't allocate memory|not enough memory"),
        ("Cannot allocate memory", r"\[Errno 12\]|unable to mmap"),
        ("MemoryError", r"(?:^|\s|\._Array)MemoryError(?::|\s*$)"),
        ("std::bad_alloc", r"what\(\)|Error: |instance of"),
        ("exceeded memory limit", r"(?:Job|Step|StepId=) ?[0-9.]+ exceeded"),
        ("Exceeded job memory limit", ""),
        ("Exceeded step memory limit", ""),
    ),
    "job.no-number": (
        ("Attempted loss scale: ", r"scale: 1(?:\.0)?, reducing to 1"),
        ("found NaN in ", ""),
        ("found Inf in ", ""),
        ("Unexpected result ", r"Unexpected result (?:tensor\(\[?)?-?(?:nan|inf)\b"),
        ("isnan(", r"Assertion .{0,4}!.{0,12}isnan\(.{0,80}failed"),
        ("loss scale already at minimum", ""),
        ("Minimum loss scale reached", ""),
        ("returned nan values in its", ""),
        ("is non-finite, so it cannot be clipped", ""),
        ("gradients are Nan/Inf", ""),
        ("stopping training", r"Loss is -?(?:nan|inf)"),
        ("Tensor had NaN values", ""),
        ("FloatingPointError", r"FloatingPointError: .{0,200}(?i:\bnan\b|\binf)"),
    ),
    "job.fabric-setup": (
        ("NET/OFI Couldn't ", r"Couldn't (?:open (?:AV|CQ|a fabric)|(?:allocate|enable) endpoint)"),
        ("NET/OFI Creating new endpoint", "failed"),
        ("Try selecting NICs of", "NET/IB"),
        ("Call to ibv_", rf"{_VERB} failed$"),
        ("ibv_", _REFUSED),
        (" MR", r"^Couldn't (?:allocate|register) (?:GPU )?MR\b"),
        ("cxil_map: write error", ""),
        ("Unable to register MR", "Cannot allocate memory|Bad address|Invalid argument|not supported"),
        ("fi_mr_reg", r"fi_mr_reg.{0,300}(?:Cannot allocate memory|Bad address)"),
        ("Libfabric error: ", r"\(-?12\) Cannot allocate"),
        ("Unable to write to EQ", "Cannot allocate memory"),
        ("Failure to post internal receive buffers", ""),
        ("A process has executed an operation involving a call", ""),  # EFA after fork()
        (
            "NET/OFI ",
            r"WARN NET/OFI .{0,60}(?:initialization failed|No eligible providers|find any (?:\w+ )?provider)",
        ),
        (
            "Call to ibv_",
            r"ibv_(?:open_device|alloc_pd|reg_\w+) failed.{0,40}(?:not permitted|denied|not supported)",
        ),
        ("No IP interface found", "NET/IB"),
        ("NET/OFI ", r"Unable to register memory|Couldn't register memory"),
        ("ibv_modify_qp failed", "Connection timed out|Network is unreachable|No such device"),
    ),
    "job.setup": (
        ("Multiple Ranks are using the same GPU", ""),
        ("Invalid rank requested", ""),
        ("Invalid NCCL_COMM_ID", ""),
        ("Detected mixed local ", "device counts across ranks"),
        ("peer mapping resources exhausted", ""),
        ("Failed to initialize any NET plugin", ""),
        ("Error: network ", r"network [\w ]{1,40} not found"),
        ("Could not find any local path from gpu", ""),
        ("env:// rendezvous: environment variable", "but not set"),
        ("ranks has already checked in", ""),
        ("Mismatched NCCL version detected", ""),
        ("Bootstrap Root : mismatch in", ""),
        ("NET/Socket : ", r"no interface found|No usable listening"),
        ("peer access is not supported between", ""),
        ("Duplicate GPU detected", ""),
        ("ddress already in use", r"(?:Error: |\[E).*server socket has failed|RuntimeError: Address"),
        ("EADDRINUSE", "Error: .*server socket"),
        ("no socket interface found", ""),
        ("Bootstrap : no ", "interface found"),
        ("is neither AF_INET", ""),
        ("Socket creation failed", "Address family not supported"),
        ("socketFinalizeAccept: wrong type", ""),
        ("No interface found in the same subnet", ""),
        ("have incompatible link types", ""),
        ("connect to incompatible devices", ""),
        ("[127.0.1.1]", r"(?i:gloo).{0,400}(?:refused|timed out)"),
        ("remote=[127.0.0.1]", r"connectFullMesh failed.{0,300}timed out connecting"),
        ("Error: host not found: ", ""),
        ("ss1.ss_family == ss2.ss_family", ""),
        ("Unable to find address for", "gloo"),
        ("no kernel image is available", ""),
    ),
    "job.device-number": (("invalid device ordinal", "CUDA|Cuda|HIP"),),
    "job.disk-full": (
        ("No space left on device", r"\[Errno 28\]|\(os error 28\)|\w(?:Error|Exception): (?!.*OFI)"),
        ("Disk quota exceeded", r"\[Errno 122\]|\(os error 122\)|\w(?:Error|Exception): "),
        ("No space left on device", _OF_FILE),
        ("Disk quota exceeded", _RAISED),
        ("PytorchStreamWriter failed writing", "file write failed"),
    ),
    "job.time-limit": (("DUE TO TIME LIMIT", "CANCELLED AT"),),
    "job.preempted": (("DUE TO PREEMPTION", "CANCELLED AT"),),
    "job.cancelled": (
        (" CANCELLED AT ", r"CANCELLED AT \S{10,30} (?:\*|$|DUE TO JOB REQUEUE|DUE to SIGNAL)"),
    ),
    "job.timeout": (
        ("with exception: ", "Watchdog caught collective"),
        ("Error: [Rank ", "Watchdog caught collective"),
        ("what():  [Rank ", "Watchdog caught collective"),
        ("Watchdog caught collective", r"^(?:\[Rank [0-9]+\] )?Watchdog caught .{0,40}WorkNCCL"),
        ("Timed out waiting ", r"ms for (?:recv|send) operation"),
        ("failed to pass monitoredBarrier", ""),
        ("DeepEP error: ", "timeout"),
        # Kernels that wait for a peer print these, and then abort.
        ("DeepEP ", r"DeepEP (?:\w{1,20} ){0,4}timeout"),
        ("Warning: DeepEP timeout for ", ""),
        ("[FATAL] CUDASymmetricMemory::", r"microseconds"),
        ("RPC call to ", r"Error: RPC call to \w+ timed out"),
    ),
    "job.connection-lost": (
        ("gloo/transport/", r"Connection (?:closed|reset) by peer|Read error|Broken pipe|Socket closed"),
        ("ncclRemoteError", "ncclRemoteError: "),
        ("remote process exited or there was a network error", ""),
        ("NCCL communicator was aborted", ""),
        ("DistNetworkError", r"Connection reset|Broken pipe|[Ff]ailed to recv|Connection was likely closed"),
        ("Value failed on SocketImpl", ""),
        ("RendezvousConnectionError", r"RendezvousConnectionError[:.]"),
    ),
    "job.rendezvous": (
        ("RendezvousTimeoutError", r"RendezvousTimeoutError(?:[:.]|\s*$)"),
        ("RendezvousClosedError", r"RendezvousClosedError(?:[:.]|\s*$)"),
        ("DistStoreError: ", r"(?i)time(?:d )?out"),
        ("The client socket has ", r"(?:Error: |\[E).*The client socket has (?:timed out|failed to connect)"),
        ("connectFullMesh failed", ""),
        ("Timed out initializing process group", ""),
        ("from [0] via c10d key-value store", "got error"),
        ("Error: Socket Timeout", ""),
        ("waitForInput: socket ", "timed out after"),
    ),
    "job.imex-channel": (
        ("Check the IMEX channel configuration", ""),
        (
            "operation not permitted",
            r"(?:(?i:cuda) (?:driver )?(?:error|failure)|\bcuMem[A-Z]).{0,160}operation not permitted",
        ),
        ("CUDA_ERROR_NOT_PERMITTED", r"cuMem|(?i:fabric|imex)"),
        ("nvidia-caps-imex-channels", r"^(?!ls: ).*(?:[Nn]o such file|ermission denied)"),
    ),
    "job.imex-domain": (
        ("Domain State: ", r"Domain State: (?:DOWN|DEGRADED)"),
        ("UNAVAILABLE", r"^\s*Node #[0-9]+ +[-*] +(?P<host>[\w.:-]{1,100}) .{0,8}UNAVAILABLE"),
    ),
    "job.nvlink-setup": (
        ("is available but not supported on this system", "MNNVL"),
        ("nvls.cc:", r"NCCL WARN Cuda failure"),
        ("Failed to bind NVLink SHARP", ""),
        ("is available but not working on this system", "MNNVL"),
        ("P2P is disabled between NVLINK connected", r"^(?!.*NCCL INFO)"),
    ),
    "job.gpu-lost": (("GPU is lost", r"nvml\w+\(.{0,60}\) failed: GPU is lost|NVMLError_GpuIsLost: "),),
    "job.gpu-silent": (("Unknown Error", r"nvml\w+\(.{0,60}\) failed: Unknown Error|NVMLError_Unknown: "),),
    "job.node-dead": (
        ("has been marked dead because", r"^(?:.*?(?:ip|address): (?P<host>[\w.:-]{1,64}))?"),
        ("mistakenly been marked", "node manager"),
        ("dead because its node has died", ""),
    ),
    "job.task-silent": (
        (
            "heartbeat timeout",
            r"Task /job:\w{1,40}/replica:[0-9]+/task:(?P<rank>[0-9]{1,7}) heartbeat timeout",
        ),
        ("stopped sending heartbeats", r"tasks are unhealthy(?:.{0,80}?/task:(?P<rank>[0-9]{1,7}))?"),
        ("Heartbeat timeout", r"(?i:coordination|task|UNAVAILABLE)"),
    ),
    "job.sizes-differ": (
        ("message truncated", r"NET/Socket ?: .{0,120}message truncated"),
        ("collective mismatch error", "NET/IB"),
        # A count of zero or of millions is what a failed collective left in the buffer.
        ("DDP expects same model", r"has inconsistent [1-9][0-9]{0,4} params"),
    ),
    "slurm.spool": (("error: execve(): ", r"/job[0-9]+/slurm_script: (?:No such file|Permission denied)"),),
    "slurm.unreachable": (
        ("Unable to contact slurm controller", _SLURM),
        ("Socket timed out on send/recv operation", _SLURM),
    ),
    "slurm.setup": (
        ("Invalid partition name specified", _SLURM),
        ("Invalid account or account/partition", _SLURM),
        ("Invalid qos specification", _SLURM),
        ("Job violates accounting/QOS policy", _SLURM),
        ("Requested time limit is invalid", _SLURM),
        ("Node configuration differs from hardware", ""),
        ("appears to have a different slurm.conf", ""),
        ("Duplicated NodeHostName", _SLURM),
        ("Unable to determine this slurmd's NodeName", _SLURM),
        ("Could not establish a configuration source", _SLURM),
        ("Requested node configuration is not available", _SLURM),
        ("Invalid generic resource (gres) specification", _SLURM),
        ("Incompatible versions of client and server", _SLURM),
        ("ob credential", r"error: .*(?:Job credential expired|Invalid job credential)"),
        ("Munge decode failed", _SLURM),
        ("Invalid authentication credential", _SLURM),
    ),
    "job.limits": (
        (
            "Resource temporarily unavailable",
            r"(?:thread|fork|pthread_create)[^:]{0,60}: (?:retry: )?Resource",
        ),
        ("can't start new thread", "Error: "),
        ("Too many open files", r"\w(?:Error|Exception): |NCCL WARN"),
        ("received 0 items of ancdata", ""),
    ),
    "job.files": (
        ("Error: [Errno ", r"\[Errno (?:(?:5|108|116|121)\]|107\].*: ')"),
        ("tale file handle", _RAISED),
        ("tale NFS file handle", _RAISED),
        ("send after transport endpoint shutdown", _RAISED),
        ("No locks available", _RAISED),
        ("nput/output error", _OF_FILE),
        ("emote I/O error", _OF_FILE),
        ("ransport endpoint is not connected", rf"^(?!.*(?i:socket|gloo|nccl|c10d)){_OF_FILE}"),
        ("Communication error on send", _OF_FILE),
        ("Device or resource busy", rf"{_RAISED}.*\.nfs[0-9a-f]{{8}}"),
    ),
    "job.service": (
        ("Temporary failure in name resolution", rf"^(?!.*gai error){_RAISED}"),
        ("Max retries exceeded with url", _RAISED),
        ("Could not connect to the endpoint URL", _RAISED),
        ("timeout on endpoint URL", _RAISED),
        ("Read timed out", rf"{_RAISED}.*HTTPS?ConnectionPool"),
        (" Server Error", rf"{_RAISED}.*\b50[0234] Server Error"),
        ("429 Client Error", _RAISED),
        ("HTTP Error ", rf"{_RAISED}.*HTTP Error (?:429|50[0234])\b"),
        (
            "An error occurred (",
            rf"{_RAISED}.*\((?:50[03]|SlowDown|ServiceUnavailable|InternalError|RequestTimeout)\)",
        ),
    ),
    "job.kernel-cache": (
        ("No such file or directory", _OF_CACHE),
        ("Device or resource busy", _OF_CACHE),
        ("file too short", _OF_CACHE),
    ),
    # After the errors of file systems, which the loader reports in the same words.
    "job.environment": (
        ("error: execve(): ", ""),
        ("error while loading shared libraries: ", ""),
        ("undefined symbol: ", _OF_LOADER),
        ("cannot open shared object file", _OF_LOADER),
        ("' not found (required by", rf"{_RAISED}.*version [`']"),
        ("with link time reference", _OF_LOADER),
    ),
    "job.no-route": (
        ("Connect: exceeded ", r"socket\w{1,20}Connect: exceeded (?:retries|timeouts)"),
        ("OFI poll failed", r"UNDELIVERABLE|_NOT_FOUND|CANCELED|CONN_CLOSED"),
        (": connect returned ", r"exceeded error retry count|retrying \(([0-9]+)/\1\)"),
        ("Transport retry count exceeded on", ""),
    ),
    "job.gpu-hang": (("HW Exception by GPU node", "GPU Hang"),),
    "job.killed": ((" WTERMSIG ", r"_job_complete: .* WTERMSIG 9$"),),
    "job.exited": (
        ("dead because its worker process has died", ""),
        ("DUE TO TASK FAILURE", "CANCELLED AT"),
        ("_job_complete: ", r"WEXITSTATUS [1-9]|WTERMSIG (?:[4678]|11)$"),
    ),
    "job.nccl-failed": (
        ("Test NCCL failure ", ""),
        ("NCCL error in: ", ""),
        ("NCCL Error ", "NCCL Error [0-9]: "),
        ("NCCL error: ", "unhandled|internal error|invalid"),
        ("ncclSystemError: ", ""),
        ("ncclUnhandledCudaError: ", ""),
        ("ncclInternalError: ", ""),
        ("ncclInvalidUsage: ", ""),
    ),
    "job.crashed": (
        ("Fatal Python error: ", "Segmentation fault|Illegal instruction|Floating"),
        ("Caught signal 11", ""),
        ("Unexpected segmentation fault encountered", ""),
        ("Segmentation fault", r"^Segmentation fault|Signal: Segmentation fault"),
    ),
    "job.signalled": (
        (" death signal, shutting down workers", ""),
        ("SignalException: ", "got signal"),
        ("KeyboardInterrupt", r"^KeyboardInterrupt"),
    ),
    _EXIT: (
        ("failed (exitcode: ", r"\(exitcode: (?P<how>-?[0-9]{1,3})\)"),
        ("exits with return code", r"return code = (?P<how>-?[0-9]{1,3})"),
        (
            "srun: error: ",
            r"error: (?P<host>[\w.-]{1,100}): tasks? [0-9,-]{1,400}: (?:Exited with exit code )?(?P<how>.+)",
        ),
        (
            "exited on signal",
            r"rank (?P<rank>[0-9]{1,7}) with PID [0-9]+ on node (?P<host>\S{1,100}) exited on signal [0-9]+ "
            r"\((?P<how>[\w ]{1,40})",
        ),
        (" terminated with ", r"[Pp]rocess .{1,24} terminated with (?:signal|exit code|code) (?P<how>-?\w+)"),
        (" died", r"(?:[Ww]orker|[Pp]rocess).{0,80} died.{0,20}?exit code:? (?P<how>-?[1-9][0-9]{0,2})\b"),
        ("died with <Signals.", r"<Signals\.(?P<how>SIG[A-Z]{2,8})"),
        ("received by PID", r"Signal [0-9]{1,2} \((?P<how>SIGKILL|SIGSEGV|SIGBUS)\) received"),
        ("is killed by signal: ", r"DataLoader worker .{1,24} is killed by signal: (?P<how>[\w ]{1,40})"),
        ("returned non-zero exit status", r"CalledProcessError.*exit status (?P<how>[0-9]{1,3})"),
        ("Killed", r"^(?P<how>Killed)$"),
        ("Bus error", r"^(?P<how>Bus error)(?: \(core dumped\))?$"),
        ("A worker died or was killed", ""),
        (") exited unexpectedly", "DataLoader worker"),
        ("Fatal Python error: Aborted", ""),
        ("ChildFailedError", r"ChildFailedError: ?(?P<how>)$"),
        ("ssh exited with exit code", r"(?P<host>[\w.-]{1,100}): ssh exited with exit code (?P<how>[0-9]+)"),
        ("slurm_script: line", r"line [0-9]{1,6}: +[0-9]{1,10} (?P<how>Killed|Segmentation fault|Bus error)"),
        (".sh: line ", r"line [0-9]{1,6}: +[0-9]{1,10} (?P<how>Killed|Segmentation fault|Bus error)"),
    ),
}
#: How a process ended, as launchers spell it -> rule. A signal n shows as -n, 128 + n or 256 - n.
_ENDS = {
    how: rule
    for rule, spellings in {
        "job.host-memory": "Out Of Memory",
        "job.killed": "-9,137,247,SIGKILL,Killed",
        "job.crashed": "-11,139,245,SIGSEGV,Segmentation fault,-4,SIGILL,Illegal instruction,-8,SIGFPE",
        "job.bus-error": "-7,135,249,SIGBUS,Bus error",
        "job.signalled": "-15,143,SIGTERM,Terminated,-2,130,SIGINT,Interrupt,-1,SIGHUP,Hangup",
    }.items()
    for how in spellings.split(",")
}
_ROWS = [
    (form_of(words), words, pattern, rule) for rule, rows in _MESSAGES.items() for words, pattern in rows
]
WORDS = sought(*dict.fromkeys(words for _, words, _, _ in _ROWS))
#: A line of source code, as tracebacks quote it.
SOURCE_CODE = re.compile(
    r"[\s│|❱0-9]{2,40}+(?:(?:raise|assert|except|return|if|elif|with|for|def|from|import) |File \"|#|f?[\"']"
    r"|[\w.\[\], ]{1,80}+(?:\(|(?<= )[+*]?= )|message=)"
)
_CHARS_MAX, _TAIL_CHARS = 2000, 200


def message_in(line: str) -> tuple[str, dict[str, str]] | None:
    """Return the rule for a line, and the `host` and `rank` that the message names."""
    if len(line) > _CHARS_MAX:  # launchers print the whole command before its exit code
        line = f"{line[: _CHARS_MAX - _TAIL_CHARS]} {line[-_TAIL_CHARS:]}"
    for words, pattern, rule in _rows_for(form_of(line)):
        if words in line and (match := pattern.search(line.rstrip())):
            if SOURCE_CODE.match(line) and "what():" not in line:
                return None
            named = {name: value for name, value in match.groupdict().items() if value}
            return rule_for_exit(named.get("how", "")) if rule == _EXIT else rule, named
    return None


@lru_cache(maxsize=1024)  # every rank prints the same message, with other numbers
def _rows_for(form: str) -> list[tuple[str, re.Pattern[str], str]]:
    return [(words, re.compile(pattern), rule) for part, words, pattern, rule in _ROWS if part in form]


def rule_for_exit(how: str) -> str:
    """Return the rule for an exit code, or for the name of a signal."""
    return _ENDS.get(how.partition("(")[0].strip(), "job.exited")

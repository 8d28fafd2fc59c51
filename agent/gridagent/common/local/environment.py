"""Decide which environment variables are copied from a rank to its spare, and which are compared.

Only listed names are copied. A spare keeps all others from where it was parked, and a script that reads them
may train differently. So ranks and spares report a short digest, never the value, of each variable they were
started with, and a plan lists those that differ.
"""

import hashlib
import os
import re
from collections.abc import Iterable, Mapping, MutableMapping
from fnmatch import fnmatchcase, translate

from gridagent.common.log_lines import AGENT_LOG_LEVEL
from gridagent.common.read_variables import is_among
from gridagent.common.redact import is_secret, redacted_text
from gridagent.inject.constants import VARIABLES as LEVEL_VARIABLES
from gridagent.job.status import EXIT_LEFT
from gridagent.node.exits import process
from gridagent.runner.options import VARIABLES as RESTART_VARIABLES
from gridagent.runner.placement.detect import SUPERVISED, describe_launcher
from gridagent.runner.placement.notices import CONTACT
from gridagent.wire import LaunchSpec, PodRef, Seat
from gridagent.wire.preemption import AUTO_RESUME
from gridagent.wire.runner import LAUNCHED, SKIP_STEPS, TELLS_FAULTS
from gridagent.wire.sizes import FIRST_BATCH

_HOLD_S = 600.0
#: Frameworks use these to detect the cluster and their place in it, and whether to start processes.
LAUNCHER_VARIABLES = (
    *("LOCAL_WORLD_SIZE", "NODE_RANK", "GROUP_RANK", "GROUP_WORLD_SIZE"),
    *("ROLE_NAME", "ROLE_RANK", "ROLE_WORLD_SIZE", "CROSS_RANK", "CROSS_SIZE", "LOCAL_SIZE"),
    *(f"TORCHELASTIC_{name}" for name in ("RUN_ID", "RESTART_COUNT", "MAX_RESTARTS", "USE_AGENT_STORE")),
    *(f"SLURM_{name}" for name in ("PROCID", "LOCALID", "NODEID", "NTASKS", "NPROCS", "STEP_NUM_TASKS")),
    *(f"SLURM_{name}" for name in ("NNODES", "JOB_NUM_NODES", "NTASKS_PER_NODE", "TASKS_PER_NODE")),
    *(f"SLURM_{name}" for name in ("JOB_ID", "JOBID", "JOB_NAME", "ARRAY_JOB_ID", "RESTART_COUNT")),
    *(f"SLURM_{name}" for name in ("NODELIST", "JOB_NODELIST", "CPUS_PER_TASK", "GPUS_ON_NODE")),
    *("SLURM_STEP_TASKS_PER_NODE", "SLURM_DISTRIBUTION"),
    *("JOB_COMPLETION_INDEX", "POD_JOB_UID"),
)
#: Counts the restarts of the job's ranks from 0.
ATTEMPT = "GRIDAGENT_ATTEMPT"
#: Mark a process of the site's pool, and a spare that runs on the GPU of one.
POOL, LENT_BY, LENT_TO = "GRIDAGENT_POOL", "GRIDAGENT_LENT_BY", "GRIDAGENT_LENT_TO"
#: `Seat.task`.
TASK = "GRIDAGENT_TASK"
#: Set in a process that has become a rank away from its launcher: the Slurm job that it was parked in.
_PARKED_IN = "GRIDAGENT_PARKED_IN"
#: Per-job settings: a spare drops its own values and takes the rank's.
JOB_VARIABLES = (
    *("GRIDAGENT_HOLD_S", "GRIDAGENT_CUDA_INNER", "GRIDAGENT_TENANT", "GRIDAGENT_AUTO"),
    *("GRIDAGENT_RECOVERY", AUTO_RESUME),
    *RESTART_VARIABLES,
    *LEVEL_VARIABLES,
    ATTEMPT,
    SKIP_STEPS,
    FIRST_BATCH,
    "GRIDAGENT_QUORUM",
    *(
        f"GRIDAGENT_QUORUM_{name}"
        for name in ("GRACE_S", "STALENESS", "TIMEOUT_S", "HANG_S", "RECORD", "REPLAY")
    ),
    SUPERVISED,
    LAUNCHED,
    TELLS_FAULTS,
    *LAUNCHER_VARIABLES,
)

ALLOCATOR_VARIABLES = ("PYTORCH_ALLOC_CONF", "PYTORCH_CUDA_ALLOC_CONF", "PYTORCH_HIP_ALLOC_CONF")

CARRIED = (
    *ALLOCATOR_VARIABLES,
    "RANK",
    "WORLD_SIZE",
    "LOCAL_RANK",
    "MASTER_*",
    "OMP_*",
    "MKL_*",
    "TORCH_*",
    "NCCL_*",
    "GLOO_*",
    "CUDA_*",
    "CUBLAS_*",
    "PYTHON*",
    "HF_*",
    *("ACCELERATE_*", "FSDP_*", "PARALLELISM_CONFIG_*"),  # the options of `accelerate launch`
    AGENT_LOG_LEVEL,  # not among `JOB_VARIABLES`: a spare keeps its own level if the rank has none
    *JOB_VARIABLES,
)

#: Read once, when the interpreter, libgomp or torch starts. A parked spare has already started, so these are
#: compared and not copied.
READ_AT_START = (
    "PYTHONHASHSEED",
    "PYTHONOPTIMIZE",
    "OMP_DYNAMIC",
    "OMP_THREAD_LIMIT",
    "TORCH_ALLOW_TF32_*",
    "TORCH_BLAS_PREFER_*",
    "TORCH_COMPILE_*",
    "TORCH_LINALG_PREFER_*",
)

#: Specific to a process, host or login, or without effect on the computation, so they may differ. Patterns
#: are narrow where a hyperparameter could have such a name.
NOT_COMPARED = (
    # gridctl, and a rank's place in its job
    *("GRIDAGENT_*", "GRIDCTL_*", "RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE", "MASTER_ADDR"),
    *(
        "MASTER_PORT",
        "GROUP_RANK",
        "GROUP_WORLD_SIZE",
        "ROLE_RANK",
        "ROLE_WORLD_SIZE",
        "ROLE_NAME",
        "NODE_RANK",
    ),
    "TORCH_ELASTIC_SHUTDOWN_TIMEOUT",
    *("TORCHELASTIC_*", "PET_NNODES", "PET_NPROC_PER_NODE", "PET_NODE_RANK", "PET_RDZV_*", "PET_MASTER_*"),
    *("PET_MAX_RESTARTS", "PET_MONITOR_INTERVAL", "PET_STANDALONE", "PET_NO_PYTHON", "PET_MODULE", "PET_TEE"),
    *("PET_LOG_DIR", "PET_REDIRECTS", "PET_LOCAL_*", "PYTHON_EXEC", "KMP_AFFINITY", "KMP_BLOCKTIME"),
    # device selection (a spare has its own; the GPU model is compared separately), network interfaces
    *("*_VISIBLE_DEVICES", "CUDA_DEVICE_ORDER", "GPU_DEVICE_ORDINAL", "NVIDIA_DRIVER_CAPABILITIES"),
    *("NVIDIA_REQUIRE_*", "*_SOCKET_IFNAME", "NCCL_IB_HCA", "ZE_AFFINITY_MASK"),
    "PYTORCH_NVML_BASED_CUDA_CHECK",
    # host, login, shell and terminal; LANG and LC_* too, the language of messages
    *(
        "HOSTNAME",
        "HOST",
        "HOSTTYPE",
        "MACHTYPE",
        "OSTYPE",
        "NODE_NAME",
        "NODENAME",
        "HOME",
        "USER",
        "USERNAME",
    ),
    *("LOGNAME", "UID", "EUID", "SHELL", "SHLVL", "PWD", "OLDPWD", "_", "MAIL", "LANG", "LANGUAGE", "LC_*"),
    *("TERM", "TERM_PROGRAM*", "TERM_SESSION_ID", "TERMINFO", "COLORTERM", "COLUMNS", "LINES", "LS_COLORS"),
    *("LSCOLORS", "LESS", "LESSOPEN", "LESSCLOSE", "PAGER", "EDITOR", "VISUAL", "HISTSIZE", "HISTFILE*"),
    *(
        "HISTCONTROL",
        "HISTIGNORE",
        "HISTTIMEFORMAT",
        "PS[1-4]",
        "PROMPT_COMMAND",
        "PROMPT_DIRTRIM",
        "BASHOPTS",
    ),
    *("BASH_*", "ZSH", "ZSH_*", "WINDOWID", "TMUX*", "STY", "VTE_*", "DISPLAY", "XAUTHORITY", "WAYLAND_*"),
    *("XDG_*", "DBUS_*", "SSH_*", "GPG_*", "SUDO_*", "MOTD_*", "DEBIAN_FRONTEND", "which_declare", "GIT_SS*"),
    # systemd services
    *(
        "INVOCATION_ID",
        "JOURNAL_STREAM",
        "NOTIFY_SOCKET",
        "MANAGERPID*",
        "MAINPID",
        "SYSTEMD_*",
        "WATCHDOG_*",
    ),
    *(
        "LISTEN_FDS",
        "LISTEN_PID",
        "LISTEN_FDNAMES",
        "RUNTIME_DIRECTORY",
        "STATE_DIRECTORY",
        "CACHE_DIRECTORY",
    ),
    *("LOGS_DIRECTORY", "CONFIGURATION_DIRECTORY", "MEMORY_PRESSURE_*"),
    # schedulers and their process launchers
    *("SLURM_*", "SLURMD_*", "SBATCH_*", "SRUN_*", "PBS_*", "PALS_*", "PMI_*", "PMIX_*", "PRTE_*", "OMPI_*"),
    *("HYDRA_*", "HYDI_*", "MPIR_*", "LSB_*", "LSF_*", "SGE_*", "FLUX_URI", "FLUX_JOB_*", "FLUX_TASK_*"),
    *("FLUX_KVS_*", "FLUX_PMI_*", "FLUX_EXEC_*", "FLUX_CONNECTOR_*", "COBALT_*", "NOMAD_*", "JOB_ID"),
    # pods, containers and the addresses of their services
    *(
        "KUBERNETES_*",
        "POD_*",
        "JOB_COMPLETION_INDEX",
        "VC_TASK_INDEX",
        "VC_*_HOSTS",
        "VC_*_NUM",
        "*_SERVICE_HOST",
        "*_SERVICE_PORT*",
    ),
    *("*_PORT", "*_PORT_*_TCP*", "*_PORT_*_UDP*", "container", "CONTAINER_*", "DOCKER_*", "SINGULARITY*"),
    *("APPTAINER*", "USER_PATH", "ENROOT_*", "PYXIS_*", "NV_*"),
    # search paths: a script's code is compared by content, see `train/common/code_digest.py`
    *(
        "PATH",
        "MANPATH",
        "INFOPATH",
        "VIRTUAL_ENV*",
        "CONDA_*",
        "_CE_*",
        "MAMBA_*",
        "PYENV_*",
        "UV",
        "UV_*",
        "PIP_*",
    ),
    *("POETRY_*", "MODULEPATH*", "MODULESHOME", "MODULES_CMD", "LOADEDMODULES", "_LMFILES_*", "LMOD_*"),
    *("__LMOD_*", "PKG_CONFIG_PATH", "CPATH", "LIBRARY_PATH", "C_INCLUDE_PATH", "CPLUS_INCLUDE_PATH"),
    *(
        "PYTHONPATH",
        "PYTHONHOME",
        "PYTHONSTARTUP",
        "PYTHONUSERBASE",
        "PYTHONNOUSERSITE",
        "PYTHONPYCACHEPREFIX",
    ),
    # output and diagnostics
    *(
        "PYTHONUNBUFFERED",
        "PYTHONDONTWRITEBYTECODE",
        "PYTHONFAULTHANDLER",
        "PYTHONBREAKPOINT",
        "PYTHONWARNINGS",
    ),
    *("PYTHONIOENCODING", "PYTHONUTF8", "RUST_BACKTRACE", "RUST_LOG", "RUSTUP_*", "NODE_OPTIONS"),
    # scratch and caches, proxies and cloud access, experiment trackers
    *("TMPDIR", "TMP", "*_CACHE_DIR", "*_CACHE_PATH", "MPLCONFIGDIR", "MALLOC_*", "*_proxy", "*_PROXY"),
    *("*_CA_BUNDLE", "*_CA_CERTS*", "*CACERT*", "SSL_CERT_*", "AWS_*", "AZURE_*", "GOOGLE_*", "GCLOUD_*"),
    *("CLOUDSDK_*", "WANDB_*", "MLFLOW_*", "COMET_*", "NEPTUNE_*", "CLEARML_*", "OTEL_*", "SENTRY_*"),
)

#: Compared despite `NOT_COMPARED`: a job array index or a sweep selects hyperparameters.
ALWAYS_COMPARED = ("SLURM_ARRAY_TASK_ID", "PBS_ARRAY*", "SGE_TASK_ID", "LSB_JOBINDEX", "WANDB_SWEEP_*")

#: Scripts often set these for themselves. They tune how a job runs, and leave it the same job.
_TUNING = (
    *ALLOCATOR_VARIABLES,
    *("OMP_*", "MKL_*", "NCCL_*", "GLOO_*", "CUDA_*", "TORCH_*", "PYTHON*", "HF_*", "LD_*", "TOKENIZERS_*"),
    "ENVIRONMENT",
)

_NOT_COMPARED = re.compile("|".join(map(translate, NOT_COMPARED)))  # one regex, for speed
#: With more variables than this, a single digest is reported under `ALL`, which no variable can be named.
DIGESTS_MAX = 128
ALL = "="
_NAME_CHARS_MAX = 64
_DEVICE_VARIABLES = (
    "CUDA_DEVICE_ORDER",
    *(f"{vendor}_VISIBLE_DEVICES" for vendor in ("CUDA", "HIP", "ROCR")),
)


def carried_variables(environ: Mapping[str, str], also: Iterable[str]) -> dict[str, str]:
    """Return the variables that a launch spec keeps. `also` adds patterns (`env_allow` in agent.toml).

    A name that looks like a secret's is never kept, even if a pattern matches it.
    """
    allow = (*CARRIED, *also)
    return {
        name: value
        for name, value in environ.items()
        if not is_secret(name) and not _matches_any(name, READ_AT_START) and _matches_any(name, allow)
    }


def become_rank_of(environ: MutableMapping[str, str], launch: LaunchSpec, local_rank: int) -> None:
    """Replace a spare's own job variables by the rank's. It keeps its devices."""
    if environ.get("GRIDAGENT_SLOT") != launch.job:
        environ.setdefault(_PARKED_IN, environ.get("SLURM_JOB_ID", ""))
    for name in (*JOB_VARIABLES, POOL):
        environ.pop(name, None)
    environ.update({name: value for name, value in launch.env.items() if name not in _DEVICE_VARIABLES})
    if local_rank != launch.local_rank and environ.get("SLURM_LOCALID") == str(launch.local_rank):
        environ["SLURM_LOCALID"] = str(local_rank)
    place = {"RANK": launch.rank, "WORLD_SIZE": launch.world_size, "LOCAL_RANK": local_rank}
    environ.update({name: str(value) for name, value in place.items()}, GRIDAGENT_JOB=launch.job)


def skipped_steps(environ: Mapping[str, str]) -> list[int]:
    """Return the steps that this process was started to skip."""
    return sorted(int(word) for word in environ.get(SKIP_STEPS, "").split(",") if word.isdecimal())


def count_withheld(environ: Mapping[str, str]) -> int:
    """Return how many variables are neither copied nor compared because they may be secrets."""
    return sum(_is_compared(name) and _may_be_secret(name, value) for name, value in environ.items())


def variable_digests(environ: Mapping[str, str] | None) -> dict[str, str] | None:
    """Return name -> short digest of name and value for each compared variable; None if unknown.

    Names are escaped to ASCII and truncated. More than `DIGESTS_MAX` variables get one digest together.
    """
    if environ is None:
        return None
    if "ACCELERATE_DYNAMO_MODE" in environ:  # `accelerate launch` copies each variable to its upper-case name
        copies = {(name.upper(), value) for name, value in environ.items() if name != name.upper()}
        environ = {name: value for name, value in environ.items() if (name, value) not in copies}
    lines = {
        ascii(name)[1:-1][:_NAME_CHARS_MAX]: f"{name}={value}"
        for name, value in sorted(environ.items())
        if _is_compared(name) and not _may_be_secret(name, value)
        if (name, value) != ("ENVIRONMENT", "BATCH")  # set by sbatch
    }
    if len(lines) > DIGESTS_MAX:
        return {ALL: _digest("\0".join(lines.values()))}
    return {name: _digest(line) for name, line in lines.items()}


def identifying_digests(environ: Mapping[str, str], read: Iterable[str]) -> dict[str, str]:
    """Return a digest of each variable that a job's code reads, but for those of a host or a login."""
    return {
        name: _digest(f"{name}={value}")
        for name, value in environ.items()
        if name.isascii() and _is_compared(name) and not _may_be_secret(name, value)
        if is_among(name, read) and not _matches_any(name, _TUNING)
    }


def seat_from_environment(environ: Mapping[str, str]) -> Seat:
    """Build the `Seat` from the variables that Slurm, NVIDIA's tools and `gridagent exec --spares` set."""
    percent, shards = environ.get("CUDA_MPS_ACTIVE_THREAD_PERCENTAGE"), environ.get("SLURM_SHARDS_ON_NODE")
    fractions = (
        "MIG" if "MIG-" in environ.get("CUDA_VISIBLE_DEVICES", "") else "",
        percent and f"{percent[:8]} % by MPS",
        shards and f"{shards[:8]} shards",
    )
    pod = [environ.get(name, "") for name in ("POD_NAMESPACE", "POD_NAME", "POD_UID")]
    requeues = environ.get("SLURM_RESTART_COUNT", "")
    return Seat(
        environ.get(_PARKED_IN, environ.get("SLURM_JOB_ID", "")),
        environ.get("GRIDAGENT_SLOT", ""),
        ", ".join(filter(None, fractions)),
        describe_launcher(environ),
        pod=PodRef(*pod) if all(pod) and "JOB_COMPLETION_INDEX" in environ else None,
        home=environ.get("SLURM_JOB_ID") or environ.get("POD_JOB_UID", ""),
        requeues=int(requeues) if requeues.isascii() and requeues.isdecimal() and len(requeues) < 7 else 0,
        borrowed=_PARKED_IN in environ,
        pool=environ.get(POOL) == "1",
        lent_by=environ.get(LENT_BY, ""),
        lent_to=environ.get(LENT_TO, ""),
        task=environ.get(TASK, "")[:32],
    )


def ranks_per_node(environ: Mapping[str, str], world_size: int) -> int:
    """Return how many consecutive ranks may share a node; 1 if that is unknown. All ranks must agree."""
    if (by_torchrun := environ.get("LOCAL_WORLD_SIZE", "")).isdecimal() and int(by_torchrun):
        return 1 if world_size % int(by_torchrun) else int(by_torchrun)
    if environ.get("SLURM_DISTRIBUTION", "").startswith("cyclic"):
        return 1
    counts = (part.partition("(")[0] for part in environ.get("SLURM_STEP_TASKS_PER_NODE", "").split(","))
    return max((int(count) for count in counts if count.isdecimal()), default=1)  # such as "8(x3),4"


def release_exit_status() -> int:
    """Return the exit status for a process whose rank has moved or that is no longer needed as a spare."""
    return EXIT_LEFT if os.environ.get("GRIDAGENT_SLOT") or CONTACT in os.environ else 0


def resumes_by_itself() -> bool:
    """Return whether this job was started with `--auto-resume`."""
    return os.environ.get(AUTO_RESUME) == "1"


def hold_s(startup_s: float = 0.0) -> float:
    """Return how long ranks wait for a dead rank's replacement before leaving the job to its scheduler.

    `startup_s`: how long their script takes to start, as a replacement must.
    """
    return float(os.environ.get("GRIDAGENT_HOLD_S") or max(_HOLD_S, round(3 * startup_s)))


def initial_environment() -> dict[str, str] | None:
    """Return this process's initial environment, without the script's changes; None if unreadable."""
    try:
        return process.variables("self")
    except OSError:
        return None


def _is_compared(name: str) -> bool:
    return not _NOT_COMPARED.match(name) or _matches_any(name, ALWAYS_COMPARED)


def _may_be_secret(name: str, value: str) -> bool:
    return is_secret(name) or redacted_text(value) != value


def _matches_any(name: str, patterns: Iterable[str]) -> bool:
    return any(fnmatchcase(name, pattern) for pattern in patterns)


def _digest(line: str) -> str:
    return hashlib.sha256(os.fsencode(line)).hexdigest()[:8]

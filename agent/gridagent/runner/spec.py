"""Launch specs: `gridagent exec` records how a rank was started, so that a spare can take it over."""

import os
import re
import sys
from pathlib import Path

import msgspec

from gridagent.common.home import PODS_FOLDER, AgentConfig, Home
from gridagent.common.host.fsync import write_file
from gridagent.common.host.reserve import with_reserve
from gridagent.common.local.environment import carried_variables, count_withheld
from gridagent.common.local.names import NAME, job_name_error
from gridagent.common.notice import print_notice
from gridagent.common.redact import is_secret
from gridagent.errors import AgentError
from gridagent.node.users.claims import flaw_in
from gridagent.node.users.untrusted import open_file
from gridagent.wire import LaunchSpec, Owner
from gridagent.wire.session import Program

#: What srun, Open MPI and MPICH call RANK, WORLD_SIZE and LOCAL_RANK. mpirun may run inside a Slurm step.
_PLACE_VARIABLES = (
    ("OMPI_COMM_WORLD_RANK", "OMPI_COMM_WORLD_SIZE", "OMPI_COMM_WORLD_LOCAL_RANK"),
    ("PMI_RANK", "PMI_SIZE", "MPI_LOCALRANKID"),
    ("SLURM_PROCID", "SLURM_STEP_NUM_TASKS", "SLURM_LOCALID"),
)
_GUEST_SPEC_BYTES_MAX = 256 << 10
_SAFE_NAME = re.compile(r"[A-Za-z0-9_.-]+")


class LaunchError(AgentError):
    """A process cannot be registered or started."""


def check_job(job: str) -> str:
    """Return `job` if it is a valid job name. Raises `LaunchError`."""
    if flaw := job_name_error(job):
        raise LaunchError(flaw)
    return job


def session_environment(home: Home, config: AgentConfig, job: str) -> dict[str, str]:
    """Return the variables with which a training process or a parked spare finds its agent."""
    return {
        "GRIDAGENT_SOCKET": str(home.socket.absolute()),
        "GRIDAGENT_JOB": job,
        "GRIDAGENT_ADDR": config.host,
        "GRIDAGENT_ADDRESSES": ",".join(config.all_addresses[1:]),
        "GRIDAGENT_HANDOVERS": str(home.handovers.absolute()),
    }


class Launches:
    """The launch specs of this node's ranks, one file each; a job's name becomes part of a file name."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder

    def get(self, job: str, rank: int) -> LaunchSpec | None:
        """Return a rank's spec, or None if it is not known here."""
        return _read(self._rank_file(job, rank))

    def put(self, spec: LaunchSpec) -> None:
        """Register a rank. Raises `LaunchError` for an invalid job name, or `OSError`."""
        self._write(self._rank_file(spec.job, spec.rank), spec)

    def adopt(self, folder: Path, job: str, rank: int, owner: Owner | None) -> None:
        """Move here the spec that a guest, or a Job's pod without an `owner`, has left in its `folder`.

        Raises `LaunchError` or `OSError`.
        """
        path = folder / self._rank_file(job, rank).name
        try:
            with open_file(path, owner.uid if owner else None) as file:
                spec = msgspec.json.decode(file.read(_GUEST_SPEC_BYTES_MAX), type=LaunchSpec)
        except FileNotFoundError:
            return
        except (msgspec.MsgspecError, ValueError, RecursionError) as error:
            self.drop(job, rank)  # that of an earlier run
            raise LaunchError(f"{path} is damaged or too large: {error}") from None
        if owner and (flaw := flaw_in(msgspec.structs.replace(spec, argv=[], env={}), owner.uid)):
            raise LaunchError(f"{path} is damaged: {flaw}")
        self.put(msgspec.structs.replace(spec, job=job, rank=rank, owner=owner))
        path.unlink()

    def add_program(self, spec: LaunchSpec, program: Program) -> None:
        """Add the program that a rank's wrapper has started to its spec.

        Raises `LaunchError` or `OSError`.
        """
        env = {name: value for name, value in program.env.items() if not is_secret(name)}
        known = msgspec.structs.replace(spec, program=program.words, program_cwd=program.cwd, env=env)
        if known != spec:
            self.put(known)

    def drop(self, job: str, rank: int) -> None:
        """Delete the spec of a rank that has left this node."""
        self._rank_file(job, rank).unlink(missing_ok=True)

    def assign(self, session: str, spec: LaunchSpec) -> None:
        """Store the spec assigned to a spare (`session`); it applies once the spare holds the rank."""
        self._write(self._assignment_file(session), spec)

    def is_assigned(self, session: str) -> bool:
        """Return whether this session was assigned a rank that it has not taken yet."""
        return self._assignment_file(session).exists()

    def take(self, session: str, gpus: list[int]) -> LaunchSpec | None:
        """Make a spare's assigned spec the rank's spec, with the spare's own GPUs, and return it."""
        path = self._assignment_file(session)
        spec = _read(path)
        if spec:
            spec = msgspec.structs.replace(spec, gpus=gpus)
            self.put(spec)
            path.unlink(missing_ok=True)
        return spec

    def forget(self, session: str) -> None:
        """Discard the spec assigned to a spare that will not take the rank."""
        self._assignment_file(session).unlink(missing_ok=True)

    def _write(self, path: Path, spec: LaunchSpec) -> None:
        above = self._folder.parent
        home = above.parent if above.name == PODS_FOLDER else above
        with_reserve(home, lambda: write_file(path, msgspec.json.encode(spec), 0o600))

    def _rank_file(self, job: str, rank: int) -> Path:
        return self._folder / f"{check_job(job)}-{rank}.json"

    def _assignment_file(self, session: str) -> Path:
        return self._folder / f"{_session_file(session)}.promise"


def place_in_job(*, or_alone: bool = False) -> tuple[int, int, int]:
    """Return (rank, world size, local rank), copying the launcher's into torch's variables.

    With `or_alone`, a process without a launcher is its job's only rank. Raises `LaunchError`.
    """
    for names in _PLACE_VARIABLES:
        # In an image with PyTorch, pyxis sets RANK and not WORLD_SIZE.
        is_known = "RANK" in os.environ and "WORLD_SIZE" in os.environ
        if not is_known and all(name in os.environ for name in names):
            values = [os.environ[name] for name in names]
            if os.environ.get("RANK", values[0]) == values[0]:
                os.environ.update(zip(("RANK", "WORLD_SIZE", "LOCAL_RANK"), values, strict=True))
    if or_alone and not os.environ.keys() & {"RANK", "WORLD_SIZE"}:
        os.environ.update(RANK="0", WORLD_SIZE="1")
    try:
        rank = int(os.environ["RANK"])
        world_size = int(os.environ["WORLD_SIZE"])
        local_rank = int(os.environ.get("LOCAL_RANK", "0"))
    except (KeyError, ValueError) as error:
        raise LaunchError(
            f"RANK, WORLD_SIZE and LOCAL_RANK must be integers ({error}): start one"
            " `gridagent exec` for each rank, e.g. with srun or torchrun --no-python"
        ) from None
    return rank, world_size, local_rank


def register(home: Home, config: AgentConfig, job: str, argv: list[str]) -> dict[str, str]:
    """Write this process's launch spec and return the environment to run it with.

    Raises `LaunchError` if the job name is invalid, RANK or WORLD_SIZE is missing, or the file cannot be
    written.
    """
    check_job(job)
    if (tenant := os.environ.get("GRIDAGENT_TENANT")) and not NAME.fullmatch(tenant):
        raise LaunchError(f"invalid tenant name {tenant!a}: use letters and digits, with . _ - only inside")
    rank, world_size, local_rank = place_in_job()
    for option in argv:
        name = option.lstrip("-").partition("=")[0]
        if option.startswith("-") and is_secret(name):
            print_notice(
                f"the option --{name} looks like a secret. Arguments are stored unredacted,"
                " here and on a spare's node, in files only this user can read: pass secrets in a file"
            )
    spec = LaunchSpec(
        job=job,
        rank=rank,
        world_size=world_size,
        argv=argv,
        cwd=os.getcwd(),
        env=carried_variables(os.environ, config.env_allow),
        withheld=count_withheld(os.environ),
        local_rank=local_rank,
        gpus=own_gpus(os.environ.get("CUDA_VISIBLE_DEVICES", ""), local_rank),
        python=sys.version,
    )
    try:
        home.launch.mkdir(mode=0o700, parents=True, exist_ok=True)
        Launches(home.launch).put(spec)
    except OSError as error:
        raise LaunchError(f"cannot register rank {rank} of {job} in {home.root}: {error}") from error
    return {**os.environ, **session_environment(home, config, job)}


def own_gpus(visible: str, local_rank: int) -> list[int]:
    """Return the indices of the GPUs that a process will use, as far as its variables tell."""
    devices = [int(device) for device in visible.split(",") if device.strip().isdecimal()]
    return [devices[local_rank]] if local_rank < len(devices) else devices


def _read(path: Path) -> LaunchSpec | None:
    try:
        return msgspec.json.decode(path.read_bytes(), type=LaunchSpec)
    except FileNotFoundError:
        return None
    except msgspec.MsgspecError as error:
        raise LaunchError(f"{path} is damaged: {error}; restart the rank with gridagent exec") from None


def _session_file(session: str) -> str:
    if not _SAFE_NAME.fullmatch(session) or session.startswith("."):
        raise LaunchError(f"invalid session id {session!r}: use only letters, digits, dot, dash, underscore")
    return session

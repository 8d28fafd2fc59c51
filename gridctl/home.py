"""Paths of the operator's configuration and state files."""

import contextlib
import os
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path

import gridctl
from gridctl.common import contexts, job_folder, shared_files
from gridctl.common.shared_files import Folder
from gridctl.errors import ConfigError, Refused

#: Of the configuration's files, and of those that a user may take for one.
CONFIG_ENDINGS = (".toml", ".tml", ".toml.txt", ".yaml", ".yml")
#: The kernel limits a Unix socket's path to 108 bytes, including the terminating NUL.
_SOCKET_PATH_BYTES_MAX = 107


@dataclass(frozen=True)
class Home:
    """The operator's home: `config` holds the operator's files, `state` those that gridctl writes."""

    config: Path
    state: Path
    #: Set if the controller is on another machine. The folders are then the context's, and hold no fleet.
    context: contexts.Context | None = None
    tenant: str = ""  #: set in a worker that answers a person who is limited to this tenant
    socket_file: Path | None = None  #: set where `state` may be on a network file system
    files: Folder = field(default=shared_files, compare=False, repr=False)  #: the access to its `job`

    @classmethod
    def at(cls, root: Path | str) -> "Home":
        """Return a home with everything in one folder, as for `$GRIDCTL_HOME`. Raises `ConfigError`."""
        try:
            path = Path(root).expanduser().absolute()
        except RuntimeError as error:
            raise ConfigError(f"GRIDCTL_HOME={root}: {error}") from None
        return cls(path, path)

    @classmethod
    def find(cls, environ: Mapping[str, str] = os.environ) -> "Home":
        """Return the home at `$GRIDCTL_HOME`, else in the XDG config and state folders.

        Raises `ConfigError` if neither can be determined.
        """
        if (root := environ.get("GRIDCTL_HOME")) and "://" not in root:  # a bucket holds only jobs
            return cls.at(root)
        try:
            user = Path(environ.get("HOME") or Path.home())
        except RuntimeError:
            raise ConfigError("no home directory: set GRIDCTL_HOME to a directory that you own") from None
        config = Path(environ.get("XDG_CONFIG_HOME") or user / ".config") / "gridctl"
        state = Path(environ.get("XDG_STATE_HOME") or user / ".local" / "state") / "gridctl"
        return cls(config, state)

    def in_context(self, name: str = "") -> "Home":
        """Return the home of one of this home's contexts (default: the current). Raises `GridctlError`."""
        name = name or contexts.current(self.config)
        if name == contexts.LOCAL:
            return self
        found = contexts.load(self.config, name)
        return Home(contexts.folder(self.config, name), contexts.folder(self.state, name), found)

    @cached_property
    def job(self) -> job_folder.JobFolder | None:
        """The job of `gridctl launch` whose home this is; None for a fleet's."""
        job = job_folder.JobFolder(self.state.parent, self.files)
        return job if self.state == job.home and os.path.exists(job.record_file) else None

    @property
    def personal(self) -> Path:
        """The folder of what is the same in every context: themes, key bindings, the contexts."""
        if self.job:
            return Home.find().config
        return self.config.parent.parent if self.context else self.config

    @property
    def _host(self) -> "Home":
        """Raises `Refused` in a context, so that no command takes its empty folders for the fleet's."""
        if self.context and self.job:
            text = f"only the controller may use the files of {self.job.name} while that job runs"
            raise Refused("host-only", f"{text}: run this once it has ended")
        if self.context:
            raise Refused(
                "host-only",
                f"this needs the files on the controller's machine, but the context {self.context.name} is in"
                " use: run it there, or use `gridctl --context local` for a fleet of this machine",
            )
        return self

    @property
    def _settings(self) -> Path:
        """The folder of the files that people edit. The jobs of one folder share them."""
        config = self._host.config
        return self.job.top if self.job else config

    def make_state(self) -> None:
        """Create the state folder. Raises `ConfigError`."""
        try:
            self.state.mkdir(mode=0o700, parents=True, exist_ok=True)
        except OSError as error:
            raise ConfigError(
                f"cannot create {self.state} ({error.strerror}): set GRIDCTL_HOME to a directory that you own"
            ) from error

    def config_stamp(self) -> str:
        """Return a text that changes with gridctl's version and with any file that may be configuration."""
        lines = [gridctl.__version__]
        with contextlib.suppress(OSError):
            shared = self.job.top.iterdir() if self.job else ()
            for path in sorted([*self.config.iterdir(), *shared]):
                if path.name.lower().endswith(CONFIG_ENDINGS):
                    with contextlib.suppress(OSError):
                        found = path.stat()
                        lines.append(f"{path.name!a} {found.st_ino} {found.st_size} {found.st_ctime_ns}")
        return "\n".join(lines)

    @property
    def checked_file(self) -> Path:
        """The last `config_stamp` at which the controller found nothing to warn of."""
        return self.state / "config.checked"

    @property
    def fleet_file(self) -> Path:
        return self._host.config / "fleet.toml"

    @property
    def policy_file(self) -> Path:
        return self._settings / "policy.toml"

    @property
    def notify_file(self) -> Path:
        """Receivers and routes of incident notifications."""
        own = self._host.config / "notify.toml"  # a job has one if it was launched with --notify
        return own if self.job and own.exists() else self._settings / own.name

    @property
    def tenants_file(self) -> Path:
        return self._host.config / "tenants.toml"

    @property
    def finops_file(self) -> Path:
        """The site's prices and other inputs of `gridctl finops`."""
        return self._settings / "finops.toml"

    @property
    def questions(self) -> Path:
        """The site's own queries for `gridctl ask`."""
        return self._settings / "questions"

    @property
    def trust(self) -> Path:
        return self.config / "trust"

    @property
    def journal(self) -> Path:
        return self._host.state / "journal"

    @property
    def state_cache(self) -> Path:
        """What is folded from a long journal, for a quick start. It may be deleted at any time."""
        return self._host.state / "controller.cache"

    @property
    def history(self) -> Path:
        """The archived journal and telemetry, unless policy.toml names another location."""
        return self._host.state / "history"

    @property
    def spool(self) -> Path:
        """The nodes' stream records, until they are compacted."""
        return self._host.state / "spool"

    @property
    def checkpoints(self) -> Path:
        """Signatures of the journal's hash chain."""
        return self._host.state / "checkpoints.jsonl"

    @property
    def evidence(self) -> Path:
        """Evidence archives that runs collect before a reset."""
        return self._host.state / "evidence"

    @property
    def log(self) -> Path:
        return self._host.state / "controller.log"

    @property
    def lock(self) -> Path:
        """Locked by this home's controller while it runs."""
        return self._host.state / "controller.lock"

    @property
    def stopped_file(self) -> Path:
        """Says who stopped the controller. While it exists, no command starts one in passing."""
        return self._host.state / "controller.stopped"

    @property
    def listen_file(self) -> Path:
        """The HOST:PORT at which the controller listened last."""
        return self._host.state / "controller.listen"

    @property
    def holder_file(self) -> Path:
        """The name under which this home's controllers hold leases."""
        return self._host.state / "holder"

    @property
    def socket(self) -> Path:
        """The controller's socket. Raises `ConfigError` if the path is too long for a Unix socket."""
        path = self.socket_file or self._host.state / "controller.sock"
        if len(os.fsencode(path)) > _SOCKET_PATH_BYTES_MAX:
            raise ConfigError(f"{path} is too long for a Unix socket: choose a shorter $GRIDCTL_HOME")
        return path

"""The agent's home: one folder with configuration, certificates, spool and operation journal."""

import contextlib
import os
from pathlib import Path
from typing import Annotated

import msgspec

from gridagent.common import toml_file
from gridagent.common.locks import open_lock
from gridagent.common.network.paths import spelled, why_unusable
from gridagent.common.notice import print_notice
from gridagent.common.toml_hints import usable
from gridagent.errors import ConfigError

DEFAULT_HOME = "/var/lib/gridagent"
PODS_FOLDER = "pods"
#: The kernel's limit for a Unix socket's path, without the terminating NUL.
SOCKET_PATH_BYTES_MAX = 107
SPOOL_BYTES_MAX = 256 << 20
#: Placeholders for the GPU in the `reset_gpu` command.
GPU_NAMES = ("{uuid}", "{pci}", "{index}")


class AgentConfig(msgspec.Struct, frozen=True, kw_only=True):
    """The contents of agent.toml. Only `node` and `listen` are required."""

    node: str  #: the node's name in the fleet
    listen: str  #: "host:port" of this node's own address; port 0 lets the kernel choose
    addresses: list[str] = []  #: its IP addresses on further networks, in the same order on every node
    rack: str = ""  #: its rack, for placement, caps and shared causes
    nvlink_domain: str = ""  #: its NVLink domain, for the same
    cooling_zone: str = ""  #: the name of a [[zone]] in fleet.toml
    serial: str = ""  #: the chassis's serial number; "": read from the firmware's tables
    gpus: Annotated[int, usable(0, 1024)] = 0  #: how many GPUs it should have; 0: found out
    gpu_model: str = ""  #: their model; "": found out
    driver: str = ""  #: their driver's version; "": found out
    #: Telemetry, e.g. "auto", "kmsg", "ethernet?interval=5". Unset: whatever the node has.
    sources: list[str] | None = None
    env_allow: list[str] = []  #: further patterns of environment variables that a launch spec keeps
    reset_gpu: list[str] = []  #: the command that resets a GPU, e.g. ["nvidia-smi", "-r", "-i", "{uuid}"]
    reboot: list[str] = []  #: the command that reboots the node, e.g. ["systemctl", "reboot"]
    renew: list[str] = []  #: the maintenance command, e.g. ["/usr/local/sbin/update-firmware"]
    load: list[str] = []  #: the load of an acceptance test, e.g. ["gpu_burn", "{seconds}"]; []: built-in
    check: list[str] = []  #: the site's part of a node test, e.g. ["dcgmi", "diag", "-r", "1"]; 0 passes
    rehearsal_folders: list[str] = []  #: `gridctl rehearse` may run scripts below these; []: only its own job
    pool_user: str = ""  #: besides root, whose `gridagent park --pool` holds GPUs for all users
    snapshot_memory: str = "/dev/shm"  #: a tmpfs, for snapshots, and for checkpoints of other nodes
    snapshot_disk: str = ""  #: a folder on the node's fastest disk; "": the home
    snapshot_remote: str = ""  #: a folder that all nodes mount; "": there is none
    #: An existing folder that all nodes mount. Checkpoints go there instead of to this node's disk.
    checkpoint_shared: str = ""
    checkpoint_buddy: str = ""  #: a folder on its disk for its copies of other nodes' checkpoints; "": memory
    checkpoint_object: str = ""  #: URL of object storage, e.g. "s3://bucket/checkpoints"; "": there is none
    #: Per chunk, to or from object storage or another node.
    checkpoint_timeout_s: Annotated[float, usable(0.001, 86_400)] = 30.0
    checkpoint_pacing: bool = True  #: slow the copies of checkpoints down on congestion
    spool_bytes_max: Annotated[int, usable(1024, 1 << 40)] = SPOOL_BYTES_MAX  #: of kept telemetry
    tpm: str = ""  #: a device, or a TCTI of tpm2-tools; "": /dev/tpmrm0
    sysroot: str = "/"  #: where /sys and /proc are read

    @property
    def host(self) -> str:
        return self.listen.rpartition(":")[0].strip("[]")

    @property
    def all_addresses(self) -> list[str]:
        _, *further = dict.fromkeys(map(spelled, [self.host, *self.addresses]))
        return [self.host, *further]

    @property
    def port(self) -> int:
        return int(self.listen.rpartition(":")[2])


class Home:
    """Paths below the agent's home."""

    def __init__(self, root: Path | str) -> None:
        self.root = Path(root)
        self.config_file = self.root / "agent.toml"
        self.trust = self.root / "trust"
        self.spool = self.root / "spool"
        self.ops = self.root / "ops"
        #: If it exists, all that training processes use is in it, so that a pod need not mount the keys.
        self.pods = self.root / PODS_FOLDER
        shared = self.pods if os.path.isdir(self.pods) else self.root
        self.launch = shared / "launch"
        self.handovers = shared / "handovers"
        self.socket = shared / "agent.sock"
        self.checkpoint_socket = shared / "vault.sock"
        self.cordon_flag = self.pods / "cordoned"
        self.url_file = self.root / "url"
        self.lease_file = self.root / "lease.json"
        self.freeze_file = self.root / "freeze.json"
        self.node_file = self.root / "node.json"
        self.reset_lock = self.root / "reset.lock"
        self.maintenance_file = self.root / "maintenance"
        self.preemption_file = self.root / "preemption"
        self.caps_file = self.root / "caps.json"
        self.gpus_file = self.root / "gpus.json"
        self.streamed_file = self.root / "streamed"
        self.cursors = self.root / "cursors"
        self.evidence = self.root / "evidence"
        self.rehearsal = self.root / "rehearsal"
        self.replay_go = self.root / "replay.go"
        self._lock_fd = -1
        self.config_warnings: list[str] = []  #: from the last `config()`, which has printed them

    def config(self) -> AgentConfig:
        """Read agent.toml. Raises `ConfigError`, naming the file and the key."""
        try:
            config, warnings = toml_file.convert(toml_file.Document(self.config_file), AgentConfig)
        except FileNotFoundError:
            other = ". Without a fleet, start the job with `gridctl launch`"
            if os.path.isdir(self.pods):
                other = "; in a training pod, run `gridagent pod`"
            raise ConfigError(
                f"{self.config_file} is missing: create it (node, listen), or run `gridagent join`{other}"
            ) from None
        for warning in warnings:
            if warning not in self.config_warnings:
                print_notice(f"warning: {warning}")
        self.config_warnings = warnings
        host, _, port = config.listen.rpartition(":")
        if not host or not port.isdecimal() or int(port) > 65535:
            raise ConfigError(f'{self.config_file}: listen = {config.listen!r} is not "host:port"')
        if host in ("0.0.0.0", "[::]", "*"):
            raise ConfigError(
                f"{self.config_file}: listen = {config.listen!r} is a wildcard; use the node's own address,"
                " because peers and the job's sessions also use it"
            )
        if why := why_unusable(config.all_addresses):
            raise ConfigError(f"{self.config_file}: addresses: {why}")
        if not config.node:
            raise ConfigError(f"{self.config_file}: node is empty; set it to the node's name")
        if config.reset_gpu and not any(name in word for word in config.reset_gpu for name in GPU_NAMES):
            raise ConfigError(
                f"{self.config_file}: reset_gpu = {config.reset_gpu} does not identify the GPU: use one of"
                f" {', '.join(GPU_NAMES)} in the command"
            )
        if relative := [folder for folder in config.rehearsal_folders if not os.path.isabs(folder)]:
            raise ConfigError(f"{self.config_file}: rehearsal_folders: {relative[0]!r} must begin with /")
        if (shared := config.checkpoint_shared) and not os.path.isabs(shared):
            raise ConfigError(f"{self.config_file}: checkpoint_shared: {shared!r} must begin with /")
        return config

    def prepare(self) -> None:
        """Create the folders and lock the home for this process. Raises `ConfigError`."""
        try:
            for folder in (self.root, self.spool, self.ops, self.launch, self.handovers):
                folder.mkdir(mode=0o700, parents=True, exist_ok=True)
            self._lock_fd = open_lock(self.root / "agent.lock")
        except BlockingIOError:
            raise ConfigError(
                f"another agent is running in {self.root}; stop it first, or give this one its own --home"
            ) from None
        except OSError as error:
            raise ConfigError(f"cannot use the home {self.root}: {error}") from error
        path = self.socket.absolute()  # sessions get the absolute path: their working directory differs
        if len(os.fsencode(path)) > SOCKET_PATH_BYTES_MAX:
            raise ConfigError(f"{path} is too long for a Unix socket; use a shorter --home")
        with contextlib.suppress(FileNotFoundError):  # left behind by a killed agent
            self.socket.unlink()


def boot_id(sysroot: str) -> str:
    """Return the kernel's boot ID, or "" if there is none."""
    return read_line(Path(sysroot) / "proc/sys/kernel/random/boot_id")


def chassis_serial(config: AgentConfig) -> str:
    """Return the chassis serial from agent.toml or the firmware, or "" if neither has one."""
    return config.serial or read_line(Path(config.sysroot) / "sys/class/dmi/id/product_serial")


def read_line(path: Path) -> str:
    """Return a small file's text, or "" if it is unreadable."""
    try:
        return path.read_text(errors="replace").strip()
    except OSError:
        return ""

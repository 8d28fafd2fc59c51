"""A job's own agent and controller: set each up, and start it again if it ends."""

import contextlib
from collections.abc import Callable, Mapping
from pathlib import Path

from gridctl.client.daemon import Daemon
from gridctl.common.job_folder import JobFolder
from gridctl.errors import GridctlError
from gridctl.home import Home
from gridctl.launch.address import with_port
from gridctl.launch.kept_checkpoints import COPIES
from gridctl.launch.ports import Ports
from gridctl.launch.scratch import Scratch
from gridctl.launch.settings import toml

#: A part that ends so soon after its start, so many times in a row, is given a rest.
_SHORT_LIFE_S, _SHORT_LIVES_MAX = 20.0, 3
_REST_S = 60.0
#: The controller may be sending its last pages.
_STOP_S = 15.0


class SupervisedDaemon:
    """A daemon that `keep_running` starts, and starts again. `start` may raise `OSError`."""

    def __init__(self, start: Callable[[], Daemon], ports: Ports) -> None:
        self._ports = ports
        self._start = start
        self._daemon: Daemon | None = None
        self._started_s = 0.0
        self._short_lives = 0
        self.problem = ""  #: why it does not stay up

    @property
    def is_running(self) -> bool:
        return self._daemon is not None and self._daemon.poll() is None

    def keep_running(self) -> None:
        """Call it periodically."""
        age_s = self._ports.clock.monotonic_s() - self._started_s
        if self.is_running:
            if age_s > _SHORT_LIFE_S:
                self._short_lives = 0
                self.problem = ""
            return
        if daemon := self._daemon:
            status = daemon.poll() or 0
            self.stop()
            self._note_end(f"signal {-status} killed it" if status < 0 else daemon.last_words(), age_s)
        if self.problem and age_s < _REST_S:
            return
        self._started_s = self._ports.clock.monotonic_s()
        try:
            self._daemon = self._start()
        except (OSError, GridctlError) as error:
            self._note_end(str(error), 0.0)

    def forget_failures(self) -> None:
        """Their cause is gone, so the next `keep_running` starts it without a rest."""
        self._short_lives = 0
        self.problem = ""

    def stop(self, wait_s: float = _STOP_S) -> None:
        daemon, self._daemon = self._daemon, None
        if daemon:
            daemon.stop(wait_s)

    def _note_end(self, why: str, age_s: float) -> None:
        self._short_lives = self._short_lives + 1 if age_s < _SHORT_LIFE_S else 0
        if self._short_lives >= _SHORT_LIVES_MAX:
            self.problem = why or "it exits without a word"


class Agent(SupervisedDaemon):
    """The agent of one node, with its home in `scratch`. Raises `OSError`.

    Args:
        keys: further keys of agent.toml.
        own_disk: the node's folder for its checkpoints and for copies of the others'. None: all mount `job`.
        trust: the files of its trust folder, if `job` has no authority that could make them.
    """

    def __init__(
        self,
        job: JobFolder,
        scratch: Scratch,
        node: str,
        address: str,
        keys: Mapping[str, object],
        ports: Ports,
        *,
        own_disk: Path | None = None,
        trust: Mapping[str, bytes] | None = None,
    ) -> None:
        super().__init__(self._start_daemon, ports)
        self._job = job
        self._node = node
        self._address = address
        # One level down: an agent that runs as root lets all users into its own folder.
        self.home = scratch.disk / "agent"
        self.log = scratch.disk / "agent.log"
        self.home.mkdir(mode=0o700)
        own = {
            "node": node,
            "listen": with_port(address, 0),
            "snapshot_memory": str(scratch.memory),
        }
        if own_disk is None:
            own["checkpoint_shared"] = str(job.checkpoints)
        else:
            own |= {"snapshot_disk": str(own_disk), "checkpoint_buddy": str(own_disk / COPIES)}
        for name, content in (trust or {}).items():
            (self.home / "trust").mkdir(mode=0o700, exist_ok=True)
            file = self.home / "trust" / Path(name).name
            file.touch(0o600)
            file.write_bytes(content)
        (self.home / "agent.toml").write_text(toml({**own, **keys}), encoding="utf-8")

    @property
    def url(self) -> str:
        """Where it listens; "" until it has done so."""
        with contextlib.suppress(OSError):
            return (self.home / "url").read_text(encoding="utf-8")
        return ""

    def _start_daemon(self) -> Daemon:
        from gridctl.trust import Authority

        if not (self.home / "trust" / "node.crt").exists():
            authority = Authority(self._job.home / "trust")
            authority.write_own_node(self.home / "trust", self._node, self._address)
        return self._ports.processes.start_daemon(
            ["gridagent", "serve", f"--home={self.home}"], self.log, self._ports.environ
        )


class Controller(SupervisedDaemon):
    """The controller of one term. `home` reaches it from this machine."""

    def __init__(
        self,
        job: JobFolder,
        scratch: Scratch,
        term: int,
        address: str,
        ports: Ports,
    ) -> None:
        self.home = Home(
            job.home, job.home, socket_file=Path(scratch.disk, f"controller-{term}.sock"), files=job.files
        )
        module = "gridctl.control.in_folder"
        words = [module, str(job.home), str(self.home.socket), str(term), with_port(address, 0)]
        super().__init__(lambda: ports.processes.start_daemon(words, self.home.log, ports.environ), ports)

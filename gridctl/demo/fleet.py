"""A fleet on this machine: four agents with certificates and addresses of their own, and a job on them."""

import contextlib
import json
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from gridagent.common.host.fsync import write_file
from gridctl.client.api import Client, is_listening
from gridctl.demo.errors import DemoError
from gridctl.errors import ConfigError
from gridctl.home import Home

FLEET = "demo"
NODES = ("n1", "n2", "n3", "n4")
SPARE = "n4"
READY_S = 90.0
START_S = 240.0  #: until the first steps: four processes may import a framework on two busy cores
POLL_S = 0.1
PORT_ATTEMPTS = 5
RANK_0_GRACE_S = 10.0
TAIL_LINES = 40


def address(node: str) -> str:
    """Return the node's own loopback address."""
    return f"127.0.0.{9 + int(node[1:])}"


def free_port() -> int:
    """Return a port that is unused now. Another process may take it before rank 0 binds it."""
    with socket.socket() as probe:
        probe.bind(("", 0))  # torch's store binds every address, so the port must be free on all
        return int(probe.getsockname()[1])


@dataclass
class _Job:
    """How a job is started, and the rendezvous ports tried so far."""

    name: str
    fsdp: bool
    damaged: str
    damage: str
    framework: str
    options: Sequence[str] = ()  #: of `gridagent exec`
    ports: list[int] = field(default_factory=list)


class DemoFleet:
    """Everything that the demo starts. `close` leaves nothing running."""

    def __init__(self, root: Path, ranks_per_node: int, nodes: tuple[str, ...] = NODES) -> None:
        self.root, self.nodes = root, nodes
        self.home = Home.at(root / "operator")
        self.ranks_per_node = ranks_per_node
        self.world_size = ranks_per_node * 3
        self._children: dict[str, subprocess.Popen[bytes]] = {}
        self._job_by_child: dict[str, _Job] = {}
        self.environ = {**os.environ, "GRIDCTL_HOME": str(root / "operator"), "GRIDCTL_DEMO": str(root)}
        self.environ.update(OMP_NUM_THREADS="1", PYTHONDONTWRITEBYTECODE="1", TMPDIR=str(root))
        for name in (
            "GRIDAGENT_SOCKET",
            "GRIDAGENT_HOME",
            "RANK",
            "WORLD_SIZE",
            "MASTER_ADDR",
            "MASTER_PORT",
        ):
            self.environ.pop(name, None)

    def socket_paths_fit(self) -> bool:
        """Return whether all paths are short enough for a Unix socket. The controller's is the longest."""
        try:
            return bool(self.home.socket)
        except ConfigError:
            return False

    def write_config(self, recording: Path) -> None:
        """Write certificates and configuration. The second node replays `recording` as its hardware."""
        hardware = {"gpus": 8, "gpu_model": "none (CPU demo)", "driver": "none"}
        replay = [f"replay:{recording}?node=n2&start=trigger"]
        self.write_nodes(
            {node: {**hardware, "sources": replay if node == "n2" else []} for node in self.nodes}
        )

    def write_nodes(self, settings: Mapping[str, Mapping[str, object]]) -> None:
        """Write certificates, and each node's agent.toml with its `settings`."""
        from gridctl.trust import Authority

        self.home.config.mkdir(parents=True)
        authority = Authority.ephemeral(self.home.trust, FLEET)
        authority.write_identity(self.home.trust, "operator", os.environ.get("USER") or "operator", [], 7)
        for node in self.nodes:
            folder = self.root / node
            folder.mkdir()
            authority.write_identity(folder / "trust", "node", node, [address(node)], 7)
            place = {"node": node, "listen": f"{address(node)}:0", "rack": "r1"}
            keys = {**place, "serial": f"DEMO-{node.upper()}", **settings[node]}
            lines = (f"{key} = {json.dumps(value, ensure_ascii=False)}\n" for key, value in keys.items())
            (folder / "agent.toml").write_text("".join(lines), encoding="utf-8")

    def start_agents(self, *, drill: bool) -> None:
        """Start the agents and write fleet.toml. `drill` allows damage. Raises `DemoError`."""
        for node in self.nodes:
            self._start_agent(node, ["--allow-damage"] if drill else [])
        lines = ["[fleet]", f'name = "{FLEET}"']
        for node in self.nodes:
            url_file = self.root / node / "url"
            self.wait(url_file.exists, f"the agent of {node} to listen")
            lines += [
                "[[node]]",
                f'name = "{node}"',
                f'url = "{url_file.read_text().strip()}"',
                'rack = "r1"',
            ]
        self.home.fleet_file.write_text("\n".join(lines) + "\n")

    def _start_agent(self, node: str, options: Sequence[str] = ()) -> None:
        argv = [*_gridagent("serve"), "--home", str(self.root / node), *options]
        self._spawn(f"agent {node}", argv, node)

    def start_controller(self) -> Client:
        """Start the controller without changing this process's home. Raises `DemoError`."""
        self._spawn_controller()
        self.wait(lambda: is_listening(self.home), "the controller", job="controller")
        return Client(self.home)

    def _spawn_controller(self) -> None:
        self.home.make_state()
        argv = [sys.executable, "-m", "gridctl.control", str(self.home.config), str(self.home.state)]
        self._spawn("controller", argv, "operator")

    def start_spares(self, count: int, node: str = SPARE) -> None:
        for index in range(count):
            argv = [*_gridagent("park"), "--home", str(self.root / node)]
            self._spawn(
                f"spare {index}" + (f" of {node}" if node != SPARE else ""),
                argv,
                node,
                {"CUDA_VISIBLE_DEVICES": str(index)},
            )

    def start_job(
        self,
        job: str,
        *,
        fsdp: bool,
        damaged: str = "",
        damage: str = "",
        framework: str = "",
        options: Sequence[str] = (),
    ) -> None:
        """Start one process a rank, `ranks_per_node` on each of the first three nodes.

        If the rendezvous port turns out to be taken, `wait` starts the job again on another.
        """
        (self.root / job).mkdir()
        self._start_ranks(_Job(job, fsdp, damaged, damage, framework, options))

    def _start_ranks(self, job: _Job) -> None:
        folder = self.root / job.name
        job.ports.append(free_port())
        for rank in range(self.world_size):
            node, local_rank = NODES[rank // self.ranks_per_node], rank % self.ranks_per_node
            argv = [*_gridagent("exec"), "--home", str(self.root / node), "--job", job.name, *job.options]
            # The control run of an unchanged script loads no gridctl code.
            if job.framework in ("trainer", "lightning") and bool(job.damaged):
                argv.append("--framework")
            module = f"gridctl.demo.train_{job.framework}" if job.framework else "gridctl.demo.train"
            argv += ["--", sys.executable, "-m", module, str(folder), str(folder / "stop")]
            environ = {
                "RANK": str(rank),
                "WORLD_SIZE": str(self.world_size),
                "LOCAL_RANK": str(local_rank),
                "LOCAL_WORLD_SIZE": str(self.ranks_per_node),
                "GROUP_RANK": str(rank // self.ranks_per_node),
                "MASTER_ADDR": address("n1"),
                "MASTER_PORT": str(job.ports[-1]),
                "CUDA_VISIBLE_DEVICES": str(local_rank),
                "GRIDAGENT_DAMAGE": job.damage if node == job.damaged else "",
            }
            name = f"{job.name} rank {rank}"
            self._spawn(name, argv + (["--fsdp"] if job.fsdp else []), node, environ)
            self._job_by_child[name] = job

    def _port_was_taken(self, job: _Job) -> bool:
        """Return whether a job that has lost a rank failed because rank 0 could not bind its port."""
        if self.step(job.name) >= 0:
            return False
        name = f"{job.name} rank 0"
        # Another rank may fail first, on reaching whatever else listens there.
        with contextlib.suppress(subprocess.TimeoutExpired):
            self._children[name].wait(RANK_0_GRACE_S)
        return "address already in use" in self.tail(name).lower()

    def _restart(self, job: _Job) -> None:
        """Start a job again on another port. Raises `DemoError` after `PORT_ATTEMPTS` ports."""
        if len(job.ports) >= PORT_ATTEMPTS:
            raise DemoError(
                f"cannot start job {job.name}: ports {', '.join(map(str, job.ports))} were all in use;"
                " `ss -tanp` lists their users; run the demo again when fewer ports are busy",
                self.tail(f"{job.name} rank 0"),
            )
        for rank in range(self.world_size):
            child = self._children[f"{job.name} rank {rank}"]
            child.kill()
            child.wait()
        self._start_ranks(job)

    def step(self, job: str) -> int:
        """Return the newest step that every rank of the job has logged; -1 before the first."""
        return min(self.last_step(job, rank) for rank in range(self.world_size))

    def last_step(self, job: str, rank: int) -> int:
        rows = read_log(self.root / job, rank)
        return int(str(rows[-1][0])) if rows else -1

    def stop_job(self, job: str, step: int, timeout_s: float = 150.0) -> None:
        """Make every rank of the job stop before `step`, and wait for that. `timeout_s` is for each step."""
        write_file(self.root / job / "stop", str(step).encode(), None, durable=False)
        done = [self.root / job / f"digests-{rank}.json" for rank in range(self.world_size)]
        reached = -1

        def has_ended() -> bool:
            return all(path.exists() for path in done)

        def has_got_on() -> bool:
            return has_ended() or reached < self.step(job) <= step

        while not has_ended():
            reached = self.step(job)
            patience_s = timeout_s if reached >= 0 else max(timeout_s, START_S)
            self.wait(has_got_on, f"job {job} to end at step {step}", patience_s, job)

    def kill_rank(self, job: str, rank: int) -> None:
        child = self._children.pop(f"{job} rank {rank}")
        child.kill()
        child.wait()

    def trigger_fault(self) -> None:
        (self.root / "n2" / "replay.go").touch()

    def wait(self, ready: Callable[[], bool], what: str, timeout_s: float = READY_S, job: str = "") -> None:
        """Wait until `ready()`. Raises `DemoError` at the deadline, or if a process fails meanwhile."""
        until_s = time.monotonic() + timeout_s
        while not ready():
            failed = [name for name, child in self._children.items() if child.poll() not in (None, 0)]
            if failed:
                name = failed[0]
                failed_job = self._job_by_child.get(name)
                if failed_job is None or not self._port_was_taken(failed_job):
                    code = self._children[name].returncode
                    raise DemoError(
                        f"{name} exited with code {code} while waiting for {what}", self.tail(name)
                    )
                self._restart(failed_job)
                until_s = time.monotonic() + timeout_s
            if time.monotonic() > until_s:
                raise DemoError(
                    f"timed out after {timeout_s:.0f} s waiting for {what}", self.tail(job or "agent n1")
                )
            time.sleep(POLL_S)

    def tail(self, name: str) -> str:
        """Return the last lines written by each child whose name begins with `name`, under that name."""
        lines = []
        for log in sorted(self.root.glob(f"{name.replace(' ', '-')}*.log")):
            if last := log.read_text(errors="replace").splitlines()[-TAIL_LINES:]:
                lines += [f"last output of {log.stem.replace('-', ' ')}:", *(f"  {line}" for line in last)]
        return "\n".join(lines)

    def _spawn(self, name: str, argv: list[str], node: str, environ: dict[str, str] | None = None) -> None:
        with (self.root / f"{name.replace(' ', '-')}.log").open("ab") as log:
            child = subprocess.Popen(
                argv,
                env={**self.environ, "GRIDAGENT_HOME": str(self.root / node), **(environ or {})},
                cwd=self.root,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        self._children[name] = child

    def close(self) -> None:
        """End every process that the demo started, including its children's children."""
        for number in (signal.SIGTERM, signal.SIGKILL):
            alive = list(self._live_pids())
            for pid in alive:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, number)
            until_s = time.monotonic() + 5.0
            while time.monotonic() < until_s and any(True for _ in self._live_pids()):
                time.sleep(0.05)
        for child in self._children.values():
            child.kill()  # a child that has only just started may not show GRIDCTL_DEMO yet
            with contextlib.suppress(subprocess.TimeoutExpired):
                child.wait(5.0)

    def _live_pids(self, node: str = "") -> Iterator[int]:
        """Yield the pids of this demo, or of one of its nodes, by their variables: they start each other."""
        mark = (f"GRIDAGENT_HOME={self.root / node}" if node else f"GRIDCTL_DEMO={self.root}").encode()
        for entry in Path("/proc").iterdir():
            if not entry.name.isdecimal() or int(entry.name) == os.getpid():
                continue
            with contextlib.suppress(OSError):
                if mark in (entry / "environ").read_bytes().split(b"\0"):
                    yield int(entry.name)


def read_log(folder: Path, rank: int) -> list[list[object]]:
    """Return a rank's log: [step, loss as float.hex, unix time, pid] for each step."""
    try:
        lines = (folder / f"rank-{rank}.jsonl").read_text().splitlines()
    except FileNotFoundError:
        return []
    rows = []
    for line in lines:
        with contextlib.suppress(json.JSONDecodeError):  # the last line, while it is being written
            rows.append(json.loads(line))
    return rows


def _gridagent(command: str) -> list[str]:
    return [sys.executable, "-m", "gridagent", command]

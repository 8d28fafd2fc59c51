"""A real Slurm in a folder of its own: munge, slurmctld, a slurmd for each of n1..nN, slurmrestd."""

import os
import re
import shutil
import signal
import socket
import subprocess
import tempfile
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import cache
from pathlib import Path

import pytest

from support.fleets.agents import DEADLINE_S, free_port, wait_for
from support.programs import need

#: Containers often forbid unshare(2) to an ordinary user.
NO_UNSHARE = "disable_unshare_sysv,disable_unshare_files"
FREEZER = Path("/sys/fs/cgroup/freezer")
CONFIG = """ClusterName=test
SlurmctldHost={host}(127.0.0.1)
SlurmctldPort={port}
AuthInfo=socket={root}/munge.sock
AuthAltTypes=auth/jwt
AuthAltParameters=jwt_key={root}/key
StateSaveLocation={root}/state
SlurmdSpoolDir={root}/spool-%n
SlurmctldPidFile={root}/slurmctld.pid
SlurmdPidFile={root}/%n.pid
SlurmdParameters=config_overrides
ProctrackType=proctrack/{proctrack}
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU
SchedulerParameters=sched_interval=1,batch_sched_delay=0
TopologyPlugin=topology/{topology}
GresTypes=gpu
KillWait=1
MailProg=/bin/true
RebootProgram={root}/reboot
Prolog={root}/prolog
Epilog={root}/epilog
{nodes}
PartitionName=train Nodes=ALL Default=YES State=UP
"""


@cache
def release() -> tuple[int, int]:
    """Return the year and month of the Slurm on the PATH; `.ci/newer-slurm` brings another."""
    year, month = re.findall(r"\d+", subprocess.check_output([need("slurmd"), "-V"], text=True))[:2]
    return int(year), int(month)


class Cluster:
    """Two nodes per rack, two GPUs per node. `environment` points Slurm's commands at this cluster."""

    def __init__(
        self,
        count: int = 4,
        topology: str = "tree",
        settings: dict[str, str] | None = None,
        within: Sequence[str] = (),
        cgroups: bool = True,
    ) -> None:
        """`settings` replaces texts of slurm.conf. The daemons run `within` that command.

        Slurm tracks processes by cgroups, as at most sites. Without `cgroups` it does so by their parents,
        and signals all of them. Newer releases need systemd for cgroups.
        """
        need("slurmctld", "slurmd", "slurmrestd", "munged", "scontrol")
        if os.getuid():
            pytest.skip("a real Slurm takes root")
        cgroups = cgroups and os.access(FREEZER / "tasks", os.W_OK) and release() <= (22, 5)
        self.proctrack = "cgroup" if cgroups else "linuxproc"
        self._within, config = within, CONFIG
        for old, new in (settings or {}).items():
            config = config.replace(old, new)
        self.root = root = Path(tempfile.mkdtemp(prefix="s"))
        root.chmod(0o755)
        self._cgroup = FREEZER / f"gridctl-{root.name}" if cgroups else None
        self.names = [f"n{number + 1}" for number in range(count)]
        self.environment = {**os.environ, "SLURM_CONF": f"{root}/slurm.conf"}
        self.rest_port = free_port()
        self.daemons: dict[str, subprocess.Popen[bytes]] = {}
        host = socket.gethostname().partition(".")[0]
        alike = f"NodeHostname={host} NodeAddr=127.0.0.1 CPUs=4 Gres=gpu:h200:2 Feature=h200,ib"
        nodes = "\n".join(f"NodeName={name} Port={free_port()} {alike}" for name in self.names)
        (root / "slurm.conf").write_text(
            config.format(
                host=host,
                port=free_port(),
                root=root,
                nodes=nodes,
                topology=topology,
                proctrack=self.proctrack,
            )
        )
        if cgroups:
            (root / "cgroup.conf").write_text("CgroupPlugin=cgroup/v1\n")
        elif release() > (22, 5):  # or slurmd asks systemd for a scope
            (root / "cgroup.conf").write_text("CgroupPlugin=disabled\n")
        (root / "gres.conf").write_text(
            "Name=gpu Type=h200 File=/dev/null\nName=gpu Type=h200 File=/dev/zero\n"
        )
        racks = [f"r{at // 2} Nodes={','.join(self.names[at : at + 2])}" for at in range(0, count, 2)]
        kind, above = {
            "tree": ("SwitchName", f"SwitchName=spine Switches=r[0-{len(racks) - 1}]"),
            "block": ("BlockName", "BlockSizes=2,4"),
        }[topology]
        (root / "topology.conf").write_text("".join(f"{kind}={rack}\n" for rack in racks) + f"{above}\n")
        (root / "key").touch(0o600)
        (root / "key").write_bytes(os.urandom(64))
        for name in ("reboot", "prolog", "epilog"):
            self.hook(name, f"touch {root}/{name}.ran")

    def hook(self, name: str, command: str) -> None:
        (self.root / name).write_text(f"#!/bin/sh\n{command}\n")
        (self.root / name).chmod(0o755)

    def up(self) -> None:
        self.start("munged")
        wait_for("munge listens", (self.root / "munge.sock").exists)
        for name in ("slurmctld", *self.names, "slurmrestd"):
            self.start(name)

        def has_started() -> bool:
            # On a busy machine, a daemon may give up on one that has started before it.
            for name in [name for name, daemon in self.daemons.items() if daemon.poll() is not None]:
                self.start(name)
            return self._is_idle()

        self._wait_for_idle(has_started)

    def start(self, name: str, *options: str) -> None:
        root, how = self.root, {"env": self.environment}
        api = "slurmctld" if release() >= (23, 11) else "v0.0.38"
        command = {
            "munged": f"munged -fF -S {root}/munge.sock --key-file {root}/key --pid-file {root}/munge.pid"
            f" --seed-file {root}/seed",
            "slurmctld": "slurmctld -D",
            "slurmrestd": f"slurmrestd -a rest_auth/jwt -s openapi/{api} 127.0.0.1:{self.rest_port}",
        }.get(name, f"slurmd -D -N {name}")
        if name == "slurmrestd":  # which refuses to be root
            how = {
                "env": {**self.environment, "SLURM_JWT": "daemon", "SLURMRESTD_SECURITY": NO_UNSHARE},
                "user": 65534,
                "group": 65534,
                "extra_groups": [],
            }
        with (root / f"{name}.log").open("ab") as log:
            self.daemons[name] = subprocess.Popen(
                [
                    *(() if "user" in how else self._within),
                    *self._in_own_cgroups(name),
                    *command.split(),
                    *options,
                ],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                cwd=root,
                **how,
            )
        if name == "slurmrestd":
            wait_for(
                "slurmrestd listens",
                lambda: not socket.create_connection(("127.0.0.1", self.rest_port)).close(),
            )

    def _in_own_cgroups(self, name: str) -> list[str]:
        """Return the words that give a slurmd its own part of the machine's cgroups."""
        if not (self._cgroup and name in self.names):
            return []
        (own := self._cgroup / name).mkdir(parents=True, exist_ok=True)
        return ["unshare", "--mount", "sh", "-c", f'mount --bind {own} {FREEZER} && exec "$@"', "sh"]

    def _remove_cgroups(self) -> bool:
        for folder, _, _ in os.walk(self._cgroup, topdown=False) if self._cgroup else ():
            for pid in Path(folder, "cgroup.procs").read_text().split():
                with suppress(ProcessLookupError):
                    os.kill(int(pid), signal.SIGKILL)
            Path(folder, "freezer.state").write_text("THAWED")  # a suspended job's processes cannot die
            os.rmdir(folder)
        return True

    def kill(self, name: str) -> None:
        daemon = self.daemons.pop(name)
        daemon.kill()
        daemon.wait(DEADLINE_S)

    def __call__(self, *words: str) -> str:
        """Run a Slurm command and return its output."""
        done = subprocess.run(
            words, env=self.environment, cwd=self.root, capture_output=True, text=True, timeout=DEADLINE_S
        )
        if done.returncode:
            raise OSError(f"{words}: {done.stdout} {done.stderr}")
        return done.stdout.strip()

    def token(self, life_s: int = 3600) -> str:
        return self("scontrol", "token", f"lifespan={life_s}").partition("=")[2]

    def idle(self) -> None:
        self._wait_for_idle(self._is_idle)

    def _wait_for_idle(self, poll: Callable[[], bool]) -> None:
        try:
            wait_for("all nodes are idle", poll)
        except AssertionError as error:
            logs = {name: (self.root / f"{name}.log").read_text()[-600:] for name in self.daemons}
            error.add_note("\n".join(f"{name}: {text}" for name, text in logs.items()))
            raise

    def _is_idle(self) -> bool:
        return set(self("sinfo", "-hNo", "%T").split()) == {"idle"}

    def kill_jobs(self) -> None:
        with suppress(OSError):
            if jobs := self("squeue", "-ho", "%A").split():
                self("scancel", "--quiet", "--signal=KILL", *jobs)
            wait_for("no job is left", lambda: not self("squeue", "-h"))

    def close(self) -> None:
        if self.daemons and "slurmctld" not in self.daemons:  # or a failed test's jobs run for ever
            self.start("slurmctld")
        self.kill_jobs()
        for name in list(self.daemons):
            self.kill(name)
        wait_for("the cgroups are removed", self._remove_cgroups)
        shutil.rmtree(self.root, ignore_errors=True)


def state(cluster: Cluster, node: str) -> str:
    """Return the state and its reason. 24.11 keeps the last reason of a node that is in service again."""
    word, _, reason = cluster("sinfo", "-hn", node, "-o", "%T %E").partition(" ")
    word = word.rstrip("*-")  # a resumed node has a * until its next ping
    in_service = word in ("idle", "mixed", "allocated", "completing")
    return f"{word} {'none' if in_service else reason}"

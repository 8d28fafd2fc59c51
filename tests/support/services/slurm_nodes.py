"""A real Slurm that looks like a site's: a login node and n1..nN, with nothing of ours installed by root.

Each node has its own name, address, processes, /tmp, /dev/shm and /var/lib. The login node holds the bridge,
slurmctld and munge. No route leads out, so default ports are free and several clusters can run at once.
"""

import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple
from unittest import mock

import pytest

from support.fleets.agents import DEADLINE_S, wait_for
from support.programs import need
from support.services import slurm
from support.services.unix_users import ALICE, BOB, ROOT, User, open_folder

LOGIN = "login"
NET = "192.0.2"  # RFC 5737
NAMESPACES = ("--mount", "--net", "--uts", "--ipc", "--pid")
FIRST_PROCESS = Path(__file__).with_name("slurm_node.sh")
#: The machine's folders that every node needs, even if they lie below one that is private to the node.
NEEDED = (Path(sys.base_prefix), Path(sys.prefix), Path(__file__).parents[3])
SITE = """KillWait=20
SlurmdTimeout={slurmd_timeout_s}
ReturnToService=2
PreemptType=preempt/partition_prio
PreemptMode=REQUEUE"""
PARTITIONS = """State=UP PriorityTier=1 GraceTime={grace_s}
PartitionName=urgent Nodes=ALL PriorityTier=9 PreemptMode=OFF"""


def _skip_without_namespaces() -> None:
    need("ip")
    trial = ["unshare", *NAMESPACES, "--fork", "--mount-proc", "ip", "link", "add", "type", "bridge"]
    if subprocess.run(trial, capture_output=True).returncode:
        end = pytest.fail if os.environ.get("CI") else pytest.skip
        end("nodes of their own take the right to make namespaces and a bridge")


class _Node(NamedTuple):
    unshare: subprocess.Popen[str]
    first_pid: int
    #: The ways to the checkout and the shared folder, which no job has left there.
    found_at_boot: set[Path]


class SiteCluster(slurm.Cluster):
    """Four CPUs and two pretended GPUs per node. Calling it runs a command as root on the login node."""

    def __init__(self, count: int, grace_s: int, slurmd_timeout_s: int, cgroups: bool) -> None:
        _skip_without_namespaces()
        settings = {
            "{host}(127.0.0.1)": LOGIN,
            "{nodes}": f"NodeName=n[1-{count}] CPUs=4 RealMemory=16000 Gres=gpu:h200:2",
            "{root}/spool-%n": "/var/lib/slurmd",
            "TopologyPlugin=topology/{topology}\n": "",
            # A requeued job waits for its credentials to expire, and Slurm takes no less than 5 s.
            "munge.sock\n": "munge.sock,cred_expire=5\n",
            "sched_interval=1": "sched_interval=1,bf_interval=1",
            "KillWait=1": SITE.format(slurmd_timeout_s=slurmd_timeout_s),
            "State=UP": PARTITIONS.format(grace_s=grace_s),
        }
        super().__init__(count, settings=settings, cgroups=cgroups)
        self._nodes: dict[str, _Node] = {}
        self._numbers = {name: at + 1 for at, name in enumerate(self.names)} | {LOGIN: 254}
        (self.root / "disks").mkdir(0o700)
        self.shared = self.root / "shared"
        self.shared.mkdir()
        self.shared.chmod(0o1777)
        self._write_accounts()
        self._write_hosts()

    def _write_accounts(self) -> None:
        passwd, group = Path("/etc/passwd").read_text(), Path("/etc/group").read_text()
        for user in (ALICE, BOB):
            passwd += f"{user.name}:x:{user.uid}:{user.gid}::{user.folder(self.home(user))}:/bin/bash\n"
            group += f"{user.name}:x:{user.gid}:\n"
            group += "".join(f"team{gid}:x:{gid}:{user.name}\n" for gid in user.groups)
        (self.root / "passwd").write_text(passwd)
        (self.root / "group").write_text(group)

    def _write_hosts(self) -> None:
        lines = ["127.0.0.1 localhost", "::1 localhost"]
        for name in self._numbers:
            lines.append(f"{self.address(name)} {name}")
            # c10d looks these up. Under the node's own name, a server could not bind to that name.
            lines.append(f"::ffff:{self.address(name)} {name}-mapped")
        (self.root / "hosts").write_text("\n".join(lines) + "\n")

    def address(self, node: str) -> str:
        return f"{NET}.{self._numbers[node]}"

    def home(self, user: User = ALICE) -> Path:
        return self.shared / user.name if user.uid else self.root

    def up(self) -> None:
        self._power_on(LOGIN)
        self._start_on(LOGIN, "munged")
        wait_for("munge listens", (self.root / "munge.sock").exists)
        self._start_on(LOGIN, "slurmctld")
        for node in self.names:
            self._power_on(node)
            self._start_on(node, node)
        self.idle()

    def _start_on(self, node: str, daemon: str, *options: str) -> None:
        self._within = self._inside(node)
        self.start(daemon, *options)

    def _in_own_cgroups(self, name: str) -> list[str]:
        return []  # the whole node has them

    def _power_on(self, node: str) -> None:
        cgroup = self._cgroup / node if self._cgroup else ""
        if cgroup:
            cgroup.mkdir(parents=True, exist_ok=True)
        kept = sorted({form for path in (*NEEDED, self.root) for form in (path.absolute(), path.resolve())})
        script = ["bash", FIRST_PROCESS, node, self.root, cgroup, *kept]
        command = [*ROOT.prefix, "unshare", *NAMESPACES, "--kill-child", *script]
        unshare = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        first_pid = unshare.stdout.readline()
        assert first_pid, f"{node} did not start: its first process ended with status {unshare.wait()}"
        self._nodes[node] = _Node(unshare, int(first_pid), set())
        for folder in ("tmp", "dev/shm"):
            self._nodes[node].found_at_boot.update(self.path(node, folder).iterdir())
        self._plug_in(node)

    def _plug_in(self, node: str) -> None:
        # A fixed hardware address keeps the neighbours' ARP entries right after a boot.
        card = f"eth0 address 02:00:00:00:00:{self._numbers[node]:02x}"
        if node == LOGIN:
            self._ip(LOGIN, f"link add {card} type bridge")
        else:
            far_end = f"name {card} netns {self._nodes[node].first_pid}"
            self._ip(LOGIN, f"link add {node} type veth peer {far_end}", f"link set {node} master eth0 up")
        self._ip(node, "link set lo up", f"address add {self.address(node)}/24 dev eth0", "link set eth0 up")

    def _ip(self, node: str, *commands: str) -> None:
        words = ["nsenter", "--net", f"--target={self._nodes[node].first_pid}", "ip", "-batch", "-"]
        subprocess.run(words, input="\n".join(commands) + "\n", text=True, check=True)

    def _power_off(self, node: str) -> None:
        for state in self._cgroup.glob(f"{node}/**/freezer.state") if self._cgroup else ():
            with suppress(OSError):  # a suspended job's processes cannot die
                state.write_text("THAWED")
        # The kernel kills all other processes of the node before the first one has ended.
        self._nodes.pop(node).unshare.communicate("\n", timeout=DEADLINE_S)

    def _inside(self, node: str) -> list[str]:
        return ["nsenter", *NAMESPACES, f"--target={self._nodes[node].first_pid}"]

    def run(
        self,
        *words: object,
        user: User = ALICE,
        on: str = LOGIN,
        cwd: Path | None = None,
        env: Mapping[str, str] | None = None,
        **options,
    ) -> subprocess.CompletedProcess[str]:
        """Run a command as after a login, by default in the home. `env` adds variables."""
        environment = {
            "PATH": f"{Path(sys.executable).parent}:/usr/local/bin:/usr/bin:/bin:/usr/sbin:/sbin",
            "HOME": str(self.home(user)),
            "USER": user.name,
            "LOGNAME": user.name,
            "LANG": "C.UTF-8",
            "SLURM_CONF": self.environment["SLURM_CONF"],
            **(env or {}),
        }
        become = ["setpriv", f"--reuid={user.uid}", f"--regid={user.gid}", "--init-groups"]
        command = [*self._inside(on), *become, "env", f"--chdir={cwd or self.home(user)}", *map(str, words)]
        defaults = {"capture_output": True, "text": True, "timeout": DEADLINE_S}
        if "input" not in options:  # or srun reads the terminal
            defaults["stdin"] = subprocess.DEVNULL
        try:
            return subprocess.run(command, env=environment, **(defaults | options))
        except subprocess.TimeoutExpired as error:
            error.add_note((error.stderr or b"").decode(errors="replace"))  # pytest would cut it short
            raise

    def __call__(self, *words: object, user: User = ROOT) -> str:
        done = self.run(*words, user=user)
        if done.returncode:
            raise OSError(f"{words}: {done.stdout} {done.stderr}")
        return done.stdout.strip()

    def field(self, job_id: str, name: str) -> str:
        """Return a field of `squeue --Format`, such as State, NodeList, BatchHost or RestartCnt."""
        return self("squeue", "-tall", "-hj", job_id, "-O", f"{name}:1000")

    def _statuses(self, node: str) -> Iterator[tuple[int, dict[str, list[str]]]]:
        """Yield the node's living processes, with their /proc/PID/status. A lost node has none."""
        if node not in self._nodes:
            return
        wanted = os.readlink(f"/proc/{self._nodes[node].first_pid}/ns/net")
        for folder in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):
                if os.readlink(folder / "ns/net") == wanted:
                    rows = map(str.split, (folder / "status").read_text(errors="replace").splitlines())
                    yield int(folder.name), {row[0].rstrip(":"): row[1:] for row in rows}

    def processes(self, node: str, user: User = ALICE) -> list[tuple[int, str]]:
        """Return the pid on the machine and the command line of each of the user's processes."""
        found = []
        for pid, status in self._statuses(node):
            with suppress(OSError):
                if int(status["Uid"][0]) == user.uid:
                    line = Path(f"/proc/{pid}/cmdline").read_text(errors="replace")
                    found.append((pid, line.replace("\0", " ").strip()))
        return found

    def host_pid(self, node: str, pid: int) -> int:
        """Return the machine's pid for one seen on the node, or raise ProcessLookupError."""
        for outer_pid, status in self._statuses(node):
            if status["NSpid"][1:2] == [str(pid)]:
                return outer_pid
        raise ProcessLookupError(f"{node} has no process {pid}")

    def path(self, node: str, path: str | Path) -> Path:
        """Return where the test finds a file of the node."""
        return Path(f"/proc/{self._nodes[node].first_pid}/root/{path}")

    def _added(self, node: str, folder: str) -> list[str]:
        found = set(self.path(node, folder).iterdir()) - self._nodes[node].found_at_boot
        return sorted(path.name for path in found)

    def shm(self, node: str) -> list[str]:
        return self._added(node, "dev/shm")

    def tmp(self, node: str) -> list[str]:
        return self._added(node, "tmp")

    def cut(self, node: str) -> None:
        """Pull the node's cable. It still sees the shared folder."""
        self._ip(LOGIN, f"link set {node} down")

    def reconnect(self, node: str) -> None:
        self._ip(LOGIN, f"link set {node} up")

    def lose(self, node: str, down: bool = False) -> None:
        """End the node without a word to its peers. With `down`, Slurm knows before SlurmdTimeout."""
        self.cut(node)
        self._power_off(node)
        # Unsent packets keep the node's network alive, and with it the name of its link.
        subprocess.run([*self._inside(LOGIN), "ip", "link", "delete", node], capture_output=True)
        self.daemons.pop(node).wait(DEADLINE_S)
        if down:
            self("scontrol", "update", f"NodeName={node}", "State=DOWN", "Reason=lost")

    def boot(self, node: str) -> None:
        """Bring a lost node back into service, with its /var/lib, and an empty /tmp and /dev/shm."""

        def started() -> str:
            return self("scontrol", "show", "node", node).partition("SlurmdStartTime=")[2].split()[0]

        before = started()
        self._power_on(node)
        self._start_on(node, node, "-b")  # the machine's uptime shows no reboot
        wait_for(f"{node} registers", lambda: started() not in (before, "None"))
        wait_for(f"{node} is in service", lambda: slurm.state(self, node).endswith(" none"))

    def preempt(self, node: str, hold_s: int = 1) -> str:
        """Submit bob's urgent job, which takes the whole node for `hold_s`, and return its id."""
        options = ("--partition=urgent", f"--nodelist={node}", "--exclusive", "--output=/dev/null")
        return self("sbatch", "--parsable", *options, f"--wrap=sleep {hold_s}", user=BOB)

    def close(self) -> None:
        for node in list(self._nodes):
            self._power_off(node)
        while self.daemons:
            self.daemons.popitem()[1].wait(DEADLINE_S)
        wait_for("the cgroups are removed", self._remove_cgroups)
        shutil.rmtree(self.root, ignore_errors=True)


@contextmanager
def site_cluster(
    nodes: int = 5, grace_s: int = 60, slurmd_timeout_s: int = 20, cgroups: bool = True
) -> Iterator[SiteCluster]:
    """Yield a cluster whose nodes are idle. Without `cgroups`, Slurm tracks processes by their parents."""
    with open_folder() as folder:
        with mock.patch.object(tempfile, "tempdir", str(folder)):
            cluster = SiteCluster(nodes, grace_s, slurmd_timeout_s, cgroups)
        with closing(cluster):
            try:
                cluster.up()
                yield cluster
            finally:
                for log in cluster.root.glob("*.log"):  # pytest shows them if the test fails
                    print(f"== {log}\n{log.read_text(errors='replace')[-600:]}")

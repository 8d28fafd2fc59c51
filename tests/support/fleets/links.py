"""Nodes in network namespaces, joined by two links that can be slowed down and lost silently.

A test calls `run_apart(MODULE, ...)`, and that module makes `Links`. In every namespace the links are the
devices link0 and link1. The module's own namespace holds the switches and the `near` nodes.
"""

import ctypes
import secrets
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from support.programs import need

NETS = ("192.0.2", "198.51.100")  # RFC 5737
APART = ["unshare", "--map-root-user", "--net"]


def _may_enable_mptcp() -> bool:
    """Some kernels lack MPTCP, and some refuse it to a user namespace."""
    command = [*APART, "sh", "-c", "echo 1 > /proc/sys/net/mptcp/enabled"]
    return not subprocess.run(command, capture_output=True).returncode


NEEDS_MPTCP = pytest.mark.skipif(not _may_enable_mptcp(), reason="the kernel gives a user namespace no MPTCP")


def run_apart(module: str, *arguments: str) -> str:
    """Run a module of tests/ in a new network namespace, assert that it succeeds, and return its output."""
    need("ip", "tc", "nft")
    if subprocess.run([*APART, "true"], capture_output=True).returncode:
        pytest.skip("needs the right to make network namespaces")
    return _run_within(APART, module, arguments)


def run_apart_as_root(module: str, *arguments: str) -> str:
    """Like `run_apart`, but without a user namespace, in which nftables may not rewrite packets."""
    name = f"gridctl-{secrets.token_hex(4)}"
    need("ip", "tc", "nft")
    if subprocess.run(["ip", "netns", "add", name], capture_output=True).returncode:
        pytest.skip("needs the right to run `ip netns add`")
    try:
        return _run_within(["ip", "netns", "exec", name], module, arguments)
    finally:
        subprocess.run(["ip", "netns", "delete", name], check=True)


def _run_within(within: list[str], module: str, arguments: Sequence[str]) -> str:
    command = [*within, sys.executable, "-m", module, *arguments]
    done = subprocess.run(command, cwd=Path(__file__).parents[2], capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def addresses(node: int) -> list[str]:
    return [f"{net}.{node}" for net in NETS]


class Links(ExitStack):
    """Nodes are numbers. Each `far` one has a namespace of its own, until `close`."""

    def __init__(self, near: Sequence[int] = (1,), far: Sequence[int] = (2,)) -> None:
        super().__init__()
        self._pids: dict[int, int] = {}
        self._near, self._namespaces = near[0], [near[0], *far]
        assert not self.run(self._near, "ip -o link show up"), "not in a new namespace: use run_apart"
        for node in far:
            command = ["unshare", "--net", "sh", "-c", "echo; cat"]
            holder = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
            self.enter_context(holder)
            self.callback(holder.kill)
            assert holder.stdout is not None
            assert holder.stdout.readline()
            self._pids[node] = holder.pid
        for link, net in enumerate(NETS):
            self.run(self._near, f"ip link add link{link} type bridge")
            for node, pid in self._pids.items():
                port = f"port{link}-{node}"
                self.run(self._near, f"ip link add {port} type veth peer name link{link} netns {pid}")
                self.run(self._near, f"ip link set {port} master link{link} up")
            for node in (*near, *far):
                self.run(node, f"ip address add {net}.{node}/24 dev link{link}", f"ip link set link{link} up")
        for node in self._namespaces:
            self.run(node, "ip link set lo up")
            self.sysctl(node, "ipv4/tcp_congestion_control", "reno")  # BBR's timers are poor on a VM

    def inside(self, node: int) -> list[str]:
        """Return the words that run a command on this node."""
        pid = self._pids.get(node)
        return ["nsenter", "--preserve-credentials", "--net", "--target", str(pid)] if pid else []

    def run(self, node: int, *commands: str) -> str:
        return "".join(subprocess.check_output(self.inside(node) + c.split(), text=True) for c in commands)

    @contextmanager
    def on(self, node: int) -> Iterator[None]:
        """Move this thread to the node. Sockets, threads and processes that it makes stay there."""
        setns = ctypes.CDLL(None).setns
        there_path = f"/proc/{self._pids.get(node, 'self')}/ns/net"
        with open("/proc/thread-self/ns/net") as here, open(there_path) as there:
            assert setns(there.fileno(), 0) == 0
            try:
                yield
            finally:
                assert setns(here.fileno(), 0) == 0

    def sysctl(self, node: int, name: str, value: str) -> None:
        with self.on(node):
            Path("/proc/sys/net", name).write_text(value)

    def limit(self, mbit_per_s: float, links: Sequence[int] = (0, 1)) -> None:
        """Limit what each namespace sends on each link, by the device's root queue."""
        queue = f"tbf rate {mbit_per_s}mbit burst 256kb latency 20ms"
        for node in self._namespaces:
            self.run(node, *(f"tc qdisc replace dev link{link} root {queue}" for link in links))

    def use_mptcp(self, enabled: bool = True) -> None:
        """Set MPTCP up for the far nodes and the first near one, or make their kernels refuse it."""
        if not (enabled or Path("/proc/sys/net/mptcp").exists()):
            return
        for node in self._namespaces:
            self.sysctl(node, "mptcp/enabled", str(int(enabled)))
            self.run(node, "ip mptcp endpoint flush", "ip mptcp limits set subflows 2 add_addr_accepted 2")
            if enabled:
                self.run(node, f"ip mptcp endpoint add {addresses(node)[1]} dev link1 signal")

    def drop(self, link: int) -> None:
        """Lose every packet on this link as it arrives: no sender gets an error, and the carrier stays."""
        chain = f"chain lose {{ type filter hook prerouting priority 0; iifname link{link} drop; }}"
        for node in self._namespaces:
            self.run(node, f"nft table inet lost{link} {{ {chain}; }}")

    def restore(self, link: int) -> None:
        for node in self._namespaces:
            self.run(node, f"nft delete table inet lost{link}")

    def received_bytes(self, node: int) -> list[int]:
        """Return how much has arrived on each link, including what `drop` lost."""
        rows = dict(line.split()[:2] for line in self.run(node, "cat /proc/net/dev").splitlines())
        return [int(rows[f"link{link}:"]) for link in range(len(NETS))]
